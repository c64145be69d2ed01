//! Follows docs/tutorial.md as printed, with the real nginx, Redis and Traefik.
//!
//! ```text
//!   client ── router, with the registry ── node1, node2, node3
//! ```
//!
//! Only the names of the nodes and of the registry differ. The registry also stands in for Docker Hub.

use std::fs;
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::Duration;

use anyhow::{Context as _, Result, bail, ensure};
use overlay_lab::{Background, Debian, Dockerd, Ns, http};

use super::bed::{Bed, RESOLVER, wait_slowly, with_prepared_hosts};
use crate::BIN;

const PAGE: &str = include_str!("../../../overlay-dp/docs/tutorial.md");
const IMAGES: &str = include_str!("production_images.sh");
const TIMEOUT: Duration = Duration::from_secs(600);
/// Commands with these words only observe, and are repeated until they show the expected output.
const OBSERVING: [&str; 4] = ["curl ", " ls", " logs ", " verify"];
/// The sections that run under traffic.
const UNDER_TRAFFIC: [&str; 2] = ["5. Add policies", "7. Upgrade"];

#[test]
fn the_page_promises_what_is_tested() {
    let promising = PAGE
        .split("\n## ")
        .filter(|section| section.contains("No request fails"));
    let titles = Vec::from_iter(promising.filter_map(|section| section.lines().next()));
    assert_eq!(titles, UNDER_TRAFFIC);
}

#[test]
#[ignore = "it takes ten minutes, and needs Traefik: see docs/testing.md"]
fn the_tutorial_works_as_printed() {
    let debian = Debian::with_engines().expect("another Debian's programs");
    with_prepared_hosts(BIN, 3, Some(&debian), Dockerd::host_agent, |bed| {
        bed.lab.ends_without_agents();
        bed.init_swarm("")?;
        bed.join_swarm("manager")?;
        let (lab, dir) = (bed.lab, tempfile::tempdir_in("/tmp")?);
        let _registry = bed.start_registry()?;
        let socket = Dockerd::dir(lab, 1).join("docker.sock");
        let session = format!(
            "cd {}\nexport DOCKER_HOST=unix://{}\n",
            dir.path().display(),
            socket.display()
        );
        let images = lab.host(1).ns.cmd(
            "sh",
            [
                "-ec",
                &(session.clone() + IMAGES),
                "sh",
                &format!("{RESOLVER}:5000"),
            ],
        );
        Background::start(images)?.finish(TIMEOUT)?.ok()?;
        let (client, shop) = (bed.outside.ns.clone(), lab.host(2).ip);
        fs::write(
            dir.path().join(".curlrc"),
            format!(
                "connect-to = shop.example.com::{shop}:\nconnect-to = {}::{}:\n\
                 noproxy = *\nmax-time = 5\n",
                lab.host(1).ns.name(),
                lab.host(1).ip
            ),
        )?;

        let mut reader = Reader {
            bed,
            debian: &debian,
            dir: dir.path(),
            session,
        };
        PAGE.split("\n## ").try_for_each(|section| {
            if UNDER_TRAFFIC.iter().any(|title| section.starts_with(title)) {
                under_traffic(&client, &format!("{shop}:80"), || reader.follow(section))
            } else {
                reader.follow(section)
            }
        })
    });
}

/// Someone who follows the page.
struct Reader<'a, 'lab> {
    bed: &'a mut Bed<'lab>,
    debian: &'a Debian,
    dir: &'a Path,
    /// The lines that have changed the state of the shell on node1.
    session: String,
}

impl Reader<'_, '_> {
    fn follow(&mut self, section: &str) -> Result<()> {
        for block in section.split("```").skip(1).step_by(2) {
            let (kind, text) = block.split_once('\n').context("an empty block")?;
            if kind == "console" {
                let lines = Vec::from_iter(text.lines());
                for step in lines.chunk_by(|_, next| prompt(next).is_none()) {
                    self.step(step[0], &step[1..])?;
                }
                continue;
            }
            let (name, text) = text.split_once('\n').context("a block without a name")?;
            let file = self.dir.join(name.trim_start_matches("# "));
            match kind {
                "diff" => fs::write(&file, patch(fs::read_to_string(&file)?, text)?)?,
                _ => fs::write(&file, text)?,
            }
        }
        Ok(())
    }

    /// Types a command, and compares its output. Docker prints some lines in random order.
    fn step(&mut self, line: &str, expected: &[&str]) -> Result<()> {
        println!("{line}");
        let (machine, command) = prompt(line).context("no prompt")?;
        let command = self.in_lab(command);
        if command == "poweroff -f" {
            let number: usize = machine
                .trim_matches(|c: char| !c.is_ascii_digit())
                .parse()?;
            self.bed.lab.host(number).ns.run("ip link set eth0 down")?;
            self.bed.dockers[number - 1].stop();
            return Ok(());
        }
        if expected.is_empty() {
            let output = self.run(machine, &format!("{command} || echo failed"))?;
            ensure!(output.trim().is_empty(), "the page doesn't show:\n{output}");
            if command.contains('=') {
                self.session += &(command + "\n");
            }
            return Ok(());
        }
        let check = || {
            let output = self.run(machine, &command)?;
            for pattern in expected.iter().map(|pattern| self.in_lab(pattern)) {
                let is_shown = output.lines().any(|line| matches(&pattern, line));
                ensure!(is_shown, "'{pattern}' is missing in:\n{output}");
            }
            println!("{output}");
            Ok(true)
        };
        if OBSERVING.iter().any(|word| command.contains(word)) {
            wait_slowly(line, check)
        } else {
            check().map(drop)
        }
    }

    /// Runs a command in a terminal, which `docker exec -it` needs, and returns what that shows.
    fn run(&self, machine: &str, command: &str) -> Result<String> {
        let script = self.dir.join("command");
        let (ns, enter, session) = match machine {
            "client$" => (&self.bed.outside.ns, Vec::new(), ""),
            "node1#" => (
                &self.bed.lab.host(1).ns,
                self.debian.enter(),
                &*self.session,
            ),
            _ => bail!("the test has no shell for '{machine}'"),
        };
        fs::write(&script, format!("{session}{command}\n"))?;
        let shell = format!("{} sh {}", enter.join(" "), script.display());
        let mut terminal = ns.cmd("script", ["-qc", &shell, "/dev/null"]);
        terminal.env("HOME", self.dir);
        let shown = Background::start(terminal)?.finish(TIMEOUT)?.stdout;
        // The terminal echoes the end of its input.
        let shown = shown.replace("^@", "");
        // Colours are escape sequences that end with an m.
        let mut parts = shown.split('\x1b');
        let first = parts.next().into_iter();
        Ok(first
            .chain(parts.filter_map(|part| Some(part.split_once('m')?.1)))
            .collect())
    }

    /// Replaces the page's names by those of the lab.
    fn in_lab(&self, text: &str) -> String {
        let text = text.replace("registry.example.com", &format!("{RESOLVER}:5000"));
        (1..=3).fold(text, |text, number| {
            text.replace(
                &format!("node{number}"),
                self.bed.lab.host(number).ns.name(),
            )
        })
    }
}

/// Splits a line into its prompt and its command.
fn prompt(line: &str) -> Option<(&str, &str)> {
    line.split_once(' ')
        .filter(|(prompt, _)| prompt.ends_with(['#', '$']))
}

/// Whether a line matches a pattern in which `…` stands for anything. The width of columns doesn't count.
fn matches(pattern: &str, line: &str) -> bool {
    let [pattern, line] = [pattern, line]
        .map(|text| format!("^{}$", Vec::from_iter(text.split_whitespace()).join(" ")));
    pattern
        .split('…')
        .try_fold(line.as_str(), |rest, part| Some(rest.split_once(part)?.1))
        .is_some()
}

/// Applies a diff whose hunks have no line numbers.
fn patch(file: String, diff: &str) -> Result<String> {
    diff.split("@@\n").try_fold(file, |file, hunk| {
        let [old, new] = ['+', '-'].map(|other| {
            let lines = hunk
                .split_inclusive('\n')
                .filter(|line| !line.starts_with(other));
            String::from_iter(lines.map(|line| &line[1..]))
        });
        ensure!(
            file.matches(&old).count() == 1,
            "no single place for:\n{hunk}"
        );
        Ok(file.replace(&old, &new))
    })
}

/// Fails if a request to the shop fails during `work`.
fn under_traffic(client: &Ns, address: &str, work: impl FnOnce() -> Result<()>) -> Result<()> {
    let is_done = AtomicBool::new(false);
    let get = || {
        http::send(
            client,
            address,
            "GET / HTTP/1.0\r\nHost: shop.example.com\r\n\r\n",
        )?
        .ok()
    };
    // Each replica of Traefik finds the service at another time.
    wait_slowly("all proxies answer", || Ok((0..50).all(|_| get().is_ok())))?;
    thread::scope(|scope| {
        let requests = scope.spawn(|| {
            let mut count = 0;
            while !is_done.load(Ordering::Relaxed) {
                count += 1;
                get().with_context(|| format!("request {count}"))?;
                thread::sleep(Duration::from_millis(20));
            }
            println!("all {count} requests have succeeded");
            Ok(())
        });
        let result = work();
        is_done.store(true, Ordering::Relaxed);
        result.and(requests.join().expect("the client doesn't panic"))
    })
}
