//! The guests' part of `cargo xtask kernels --only dead_code`, which gives them an object whose line
//! records number its instructions, and compares their output.

use overlay_common::layout::names;

use super::object::Object;
use super::syscall::line_numbers;
use super::world::tables;

#[test]
#[ignore = "only makes sense in a guest of 'cargo xtask kernels'"]
fn print_kept_instructions() {
    // These are an agent's settings on Linux 6.1.
    let mut object = Object::load_with(&tables(), |loader| {
        loader
            .override_global(names::CT_CAPACITY, &1024_u32, true)
            .override_global(names::SINGLE_UDP, &1_u8, true)
            .override_global(names::CRYPT_FAR, &9_u32, true);
    });
    for program in object.load_all() {
        let numbers = line_numbers(object.program_fd(&program.name)).unwrap();
        let runs = numbers.chunk_by(|previous, next| previous + 1 == *next);
        let runs = Vec::from_iter(runs.map(|run| format!("{}+{}", run[0], run.len())));
        println!("@@ result {} {}", program.name, runs.join(" "));
    }
}
