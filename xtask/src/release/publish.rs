//! `publish`: pushes the images of target/dist under one name, and attaches its files to a release on GitHub.

use std::fs;
use std::io::Write as _;
use std::process::{Command, Stdio};

use anyhow::{Context as _, Result, ensure};
use clap::{Args, ValueEnum as _};

use super::podman::Podman;
use super::{VERSION, archive, tagged};
use crate::cross::Architecture;
use crate::packages::{self, package};
use crate::process::{in_workspace, output, root, run, step};

/// Where to publish.
#[derive(Args)]
pub struct Options {
    /// The release's git tag: 'v' and the version
    #[arg(long)]
    tag: String,
    /// The image's name with its registry, as given to 'dist'
    #[arg(long, value_name = "NAME")]
    image: String,
    /// Log in to the registry as this user, with the password in REGISTRY_PASSWORD
    #[arg(long)]
    user: Option<String>,
}

/// Publishes the release. It stays a draft until all files are there, and a second run completes it.
///
/// # Errors
/// Returns an error if the tag or the files don't belong to this version, or if an upload fails.
pub fn publish(options: &Options) -> Result<()> {
    let tag = options.tag.as_str();
    ensure!(
        tag == format!("v{VERSION}"),
        "the tag is {tag}, but Cargo.toml has version {VERSION}: correct one of them"
    );
    let changelog = fs::read_to_string(root().join("overlay-dp/dist/debian/changelog"))?;
    ensure!(
        !changelog.contains(") UNRELEASED;"),
        "the changelog's entry is UNRELEASED: date it, and move the tag to that commit"
    );
    for &architecture in Architecture::value_variants() {
        let image = archive("image", architecture);
        ensure!(
            image.exists(),
            "{} is missing: run 'cargo xtask dist'",
            image.display()
        );
    }
    let dist = root().join("target/dist");
    run(Command::new("sha256sum")
        .current_dir(&dist)
        .args(["--check", "--quiet", "SHA256SUMS"]))?;
    packages::ensure(&[&[package("gh", "gh", "creates the release on GitHub")]])?;
    let image = tagged(&options.image);
    push(&image, options.user.as_deref())?;

    let release = |verb| {
        let mut gh = in_workspace("gh");
        gh.args(["release", verb, tag]);
        gh
    };
    if output(&mut release("view")).is_none() {
        let changes = changelog
            .lines()
            .skip(1)
            .take_while(|line| !line.starts_with(" -- "));
        let notes = format!("Image: `{image}`\n{}", Vec::from_iter(changes).join("\n"));
        run(release("create").args(["--draft", "--title", VERSION, "--notes", &notes]))?;
    }
    let files = fs::read_dir(dist)?.map(|entry| Ok(entry?.path()));
    run(release("upload")
        .arg("--clobber")
        .args(files.collect::<Result<Vec<_>>>()?))?;
    run(release("edit").arg("--draft=false"))
}

/// Pushes the images of all architectures, with a manifest list.
fn push(image: &str, user: Option<&str>) -> Result<()> {
    let (registry, _) = image
        .split_once('/')
        .context("--image must begin with a registry")?;
    step(format!("pushing {image}"));
    let podman = Podman::new()?;
    if let Some(user) = user {
        let password =
            std::env::var("REGISTRY_PASSWORD").context("--user needs REGISTRY_PASSWORD")?;
        let mut login = podman
            .command(&["login", "--password-stdin", "--username", user, registry])
            .stdin(Stdio::piped())
            .spawn()?;
        login
            .stdin
            .take()
            .context("no pipe")?
            .write_all(password.as_bytes())?;
        ensure!(login.wait()?.success(), "can't log in to {registry}");
    }
    run(&mut podman.command(&["manifest", "create", "release"]))?;
    for &architecture in Architecture::value_variants() {
        // podman 4.3 can't read a compressed archive.
        let plain = podman.scratch(&format!("{architecture}.tar"));
        run(Command::new("zcat")
            .arg(archive("image", architecture))
            .stdout(fs::File::create(&plain)?))?;
        let source = format!("docker-archive:{}", plain.display());
        run(&mut podman.command(&["manifest", "add", "release", &source]))?;
    }
    run(podman
        .command(&["manifest", "push", "--all", "release"])
        .arg(format!("docker://{image}")))
}
