//! A registry with the agent's image, built from its Containerfile.

use std::path::Path;
use std::process::Command;
use std::time::Duration;

use anyhow::{Context as _, Result};
use tempfile::TempDir;

use crate::ns::Ns;
use crate::process::Background;

/// Runs in a mount namespace of its own, with a directory, the program, a Debian for the base images, the
/// project's root and the image's name. Cargo's stand-in only copies the program, so that nothing is compiled again.
const BUILD: &str = r#"
cd $1
podman() {
    command podman --root $PWD/root --runroot $PWD/run --tmpdir $PWD/tmp --storage-driver overlay \
        --cgroup-manager cgroupfs --runtime runc "$@"
}
if [ -n "$OVERLAY_DP_IMAGE" ]; then
    podman tag "$(podman pull -q "docker-archive:$OVERLAY_DP_IMAGE")" $5
else
    mkdir bin
    strip -o bin/program "$2"
    printf '#!/bin/sh\ninstall -D /usr/local/bin/program target/release/overlay-dp' > bin/cargo
    chmod +x bin/cargo
    tar -C "$3" -c --exclude=./old --exclude='./etc/apt/sources.list*' --exclude='./var/lib/apt/lists/*' \
        --exclude='./var/cache/apt/*.bin' --exclude=./usr/libexec --exclude='./usr/*/podman' --exclude='*docker*' \
        --exclude='./usr/bin/containerd*' --exclude=./usr/bin/ctr . | podman import - base
    podman build --layers=false --network=none --volume $PWD/bin:/usr/local/bin:ro --tag=$5 \
        --build-arg=BASE=localhost/base --build-arg=RUST=localhost/base --file "$4/overlay-dp/dist/Containerfile" "$4"
fi
podman push --tls-verify=false $5
"#;

const CONFIG: &str = "config.yml";
/// The user and the password of [`Registry::LOGIN`], with the bcrypt hash that the registry requires.
const HTPASSWD: &str = "ops:$2y$05$abcdefghijklmnopqrstuuLudb6m7OyMsLA3IrrbrS90f3FOxr5t.\n";

/// Debian's `docker-registry`. It stops when this is dropped.
#[derive(Debug)]
pub struct Registry {
    /// The image's name.
    pub image: String,
    server: Background,
    dir: TempDir,
}

impl Registry {
    /// The options of `docker login` for a [private](Registry::into_private) registry. The password
    /// contains a colon, which also separates it from the user in Docker's `config.json`.
    pub const LOGIN: &str = "-u ops -p s3:cr?t>>";

    /// Serves an image with this program at an address of `ns`. `debian` is the tree of `cargo xtask build-engines`.
    /// If `OVERLAY_DP_IMAGE` names the archive of an image, it serves that instead.
    ///
    /// # Errors
    /// Returns the output of the step that has failed.
    pub fn start(ns: &Ns, ip: &str, program: &Path, debian: &Path) -> Result<Registry> {
        let (dir, image) = (
            tempfile::tempdir_in("/var/tmp")?,
            format!("{ip}:5000/overlay-dp"),
        );
        let (config, at) = (dir.path().join(CONFIG), dir.path().display());
        let log = "{level: error, accesslog: {disabled: true}}";
        std::fs::write(
            &config,
            format!(
                "{{version: '0.1', log: {log}, http: {{addr: '{ip}:5000'}}, storage: \
                 {{filesystem: {{rootdirectory: {at}}}}}}}"
            ),
        )?;
        let server = Background::start(serve(ns, dir.path()))?;
        let mut build = ns.cmd("unshare", ["--mount", "sh", "-exc", BUILD, "build"]);
        let root = concat!(env!("CARGO_MANIFEST_DIR"), "/../..");
        build
            .args([dir.path(), program, debian])
            .args([root, &image])
            .env("NO_PROXY", ip);
        Background::start(build)?
            .finish(Duration::from_secs(600))?
            .ok()
            .context("can't build the image")?;
        Ok(Registry { image, server, dir })
    }

    /// Restarts the registry in `ns`, so that it requires a password. Doesn't wait until it listens.
    ///
    /// # Errors
    /// Returns an error if it can't be started.
    pub fn into_private(self, ns: &Ns) -> Result<Registry> {
        let Registry { image, server, dir } = self;
        drop(server);
        let passwords = dir.path().join("htpasswd");
        std::fs::write(&passwords, HTPASSWD)?;
        let mut command = serve(ns, dir.path());
        command
            .env("REGISTRY_AUTH_HTPASSWD_REALM", "lab")
            .env("REGISTRY_AUTH_HTPASSWD_PATH", passwords);
        let server = Background::start(command)?;
        Ok(Registry { image, server, dir })
    }
}

fn serve(ns: &Ns, dir: &Path) -> Command {
    let mut command = ns.cmd("docker-registry", ["serve"]);
    command.arg(dir.join(CONFIG));
    command
}
