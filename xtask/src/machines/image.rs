//! The disk with which all guests start, in target/machines: Debian 12 with systemd, SSH and the
//! kernels' modules. It is created without mounting anything.

use std::fs;
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result, ensure};

use crate::kernels::Kernel;
use crate::process::{output, root, run, step};

/// Debian 12.
const RELEASE: &str = "bookworm";

/// What a guest has in addition to Debian's important packages: those of cloud images, the
/// dependencies of our package, and measuring tools.
const PACKAGES: &str = "systemd-sysv,dbus,udev,kmod,procps,openssh-server,iproute2,ifupdown,isc-dhcp-client,\
                        ethtool,nftables,iputils-ping,iperf3";

/// Files in the image. All uplinks use DHCP, as in a cloud.
const FILES: [(&str, &str); 3] = [
    ("etc/fstab", "/dev/nvme0n1 / ext4 defaults 0 1\n"),
    (
        "etc/network/interfaces",
        "auto lo\niface lo inet loopback\nallow-hotplug eth0 ens3\niface eth0 inet dhcp\niface ens3 inet dhcp\n",
    ),
    // Empty, so that each guest creates its own.
    ("etc/machine-id", ""),
];

/// A kind of disk.
pub struct Recipe {
    /// Its directory in [`dir`].
    pub name: &'static str,
    /// What it has in addition to [`PACKAGES`].
    pub packages: &'static [&'static str],
}

/// The disk image, and the key for root's account.
pub struct Image {
    pub disk: PathBuf,
    /// The private SSH key for root's account.
    pub key: PathBuf,
}

/// The directory for everything that `machines` creates.
pub fn dir() -> PathBuf {
    root().join("target/machines")
}

impl Image {
    /// Creates the image, unless it exists and was made for these kernels.
    ///
    /// # Errors
    /// Returns an error if apt has no sources for Debian 12, or if something can't be downloaded
    /// or written.
    pub fn ensure(recipe: &Recipe, kernels: &[Kernel]) -> Result<Image> {
        let dir = dir().join(recipe.name);
        let packages = [&[PACKAGES], recipe.packages].concat().join(",");
        let image = Image {
            disk: dir.join("disk.raw"),
            key: dir.join("key"),
        };
        let releases: Vec<&str> = kernels.iter().map(|k| k.release.as_str()).collect();
        let recipe = format!("{releases:?} {packages} {FILES:?}");
        let made = dir.join("recipe");
        if fs::read_to_string(&made).is_ok_and(|made| made == recipe) {
            return Ok(image);
        }
        step("making the guests' disk in target/machines (once, about two minutes)");
        let _ = fs::remove_dir_all(&dir);
        fs::create_dir_all(&dir)?;
        let tree = dir.join("tree");
        debian(&dir, &tree, &packages)?;
        for kernel in kernels {
            add_modules(&tree, kernel)?;
        }
        for (path, text) in FILES {
            fs::write(tree.join(path), text).with_context(|| format!("can't write {path}"))?;
        }
        let_in(&image.key, &tree)?;
        run(Command::new("mke2fs")
            .args(["-q", "-t", "ext4", "-E", "lazy_itable_init=1", "-d"])
            .arg(&tree)
            .arg(&image.disk)
            .arg("3G"))?;
        fs::remove_dir_all(tree)?;
        fs::write(made, recipe)?;
        Ok(image)
    }
}

/// Unpacks and configures Debian, from the same mirror that this machine's apt uses.
fn debian(dir: &Path, tree: &Path, packages: &str) -> Result<()> {
    let format = "deb $(REPO_URI) $(RELEASE) $(COMPONENT)";
    let ours = ["Identifier: Packages", "Origin: Debian"];
    let sources = output(
        Command::new("apt-get")
            .args(["indextargets", "--format", format])
            .args(ours),
    );
    let sources = sources.unwrap_or_default();
    let sources: Vec<&str> = sources.lines().filter(|s| s.contains(RELEASE)).collect();
    ensure!(
        !sources.is_empty(),
        "apt has no sources of Debian 12, which the guests are made of"
    );
    let list = dir.join("sources.list");
    fs::write(&list, sources.join("\n") + "\n")?;
    run(Command::new("mmdebstrap")
        .args(["--quiet", "--variant=important", "--include", packages])
        .args(["--aptopt=APT::Install-Recommends false", RELEASE])
        .arg(tree)
        .arg(list))
}

fn add_modules(tree: &Path, kernel: &Kernel) -> Result<()> {
    let modules = tree.join("usr/lib/modules");
    fs::create_dir_all(&modules)?;
    run(Command::new("cp")
        .arg("-r")
        .arg(&kernel.modules)
        .arg(modules))?;
    run(Command::new("depmod")
        .arg("-b")
        .arg(tree)
        .arg(&kernel.release))
}

/// Creates an SSH key, and allows it to log in as root.
fn let_in(key: &Path, tree: &Path) -> Result<()> {
    run(Command::new("ssh-keygen")
        .args(["-q", "-t", "ed25519", "-N", "", "-f"])
        .arg(key))?;
    let ssh = tree.join("root/.ssh");
    fs::create_dir_all(&ssh)?;
    fs::set_permissions(&ssh, fs::Permissions::from_mode(0o700))?;
    fs::copy(key.with_extension("pub"), ssh.join("authorized_keys"))?;
    Ok(())
}
