//! What is shipped: the Debian package, CNI's configuration, the Kubernetes manifest.

mod image;

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result, ensure};
use serde_json::Value;

/// Run in mount, PID and network namespaces of its own with a directory, a file for /tmp, and what is to
/// be done in a copy of this system that keeps no change.
const COPY: &str = r#"
set -e
dir=$1
mount --make-rprivate /
mount -t tmpfs overlay-lab $dir
mkdir $dir/upper $dir/work $dir/root
# Whiteouts hide the directories that other labs are changing, which therefore can't be emptied.
mkdir -p $dir/upper/var/lib $dir/upper/etc
mknod $dir/upper/var/lib/overlay-dp c 0 0
mknod $dir/upper/etc/netns c 0 0
mount -t overlay -o lowerdir=/,upperdir=$dir/upper,workdir=$dir/work overlay-lab $dir/root
mount -t proc proc $dir/root/proc
mount --rbind /dev $dir/root/dev
mount -t tmpfs overlay-lab $dir/root/run
cp "$2" $dir/root/tmp/
exec chroot $dir/root sh -exc "$3" sh "/tmp/${2##*/}"
"#;

/// Installs, uses, removes and purges it. Nothing of it may be there before or after. The first line
/// keeps dpkg from indexing all manual pages each time.
const LIFE: &str = r#"
rm -f /var/lib/man-db/auto-update

dpkg --force-depends -i "$1"
overlay-dp --version
echo '{"cniVersion":"1.0.0"}' | CNI_COMMAND=VERSION /usr/lib/cni/overlay-dp | grep supportedVersions
/usr/lib/netavark/overlay-dp info | grep api_version
zcat /usr/share/man/man1/overlay-dp-container-add.1.gz | grep -q resolv
bash -c '. /usr/share/bash-completion/completions/overlay-dp; complete -p overlay-dp'
test -f /usr/share/zsh/vendor-completions/_overlay-dp
test -f /usr/share/fish/vendor_completions.d/overlay-dp.fish
test -f /usr/share/doc/overlay-dp/copyright
grep -q "crate tokio " /usr/share/doc/overlay-dp/THIRD-PARTY-NOTICES
test -f /usr/lib/systemd/system/overlay-dp.service
test -f /usr/lib/systemd/system/overlay-dp.service.d/10-address-families.conf
if overlay-dp status; then exit 1; fi
mkdir -p /var/lib/overlay-dp/default/cluster/backups /run/overlay-dp/default
echo state > /var/lib/overlay-dp/default/cluster/backups/cluster-1.backup
touch /var/lib/overlay-dp/default/x
echo 'OVERLAY_DP_TOKEN=x' > /etc/default/overlay-dp
dpkg --force-depends -i "$1"
test -f /var/lib/overlay-dp/default/x
dpkg -r overlay-dp > /tmp/output
grep -x state "$(grep -o '/var/lib/overlay-dp/removed-.*' /tmp/output)"
test -f /etc/default/overlay-dp
dpkg -P overlay-dp
test -z "$(find /usr /etc /var/lib /run -name '*overlay-dp*' -not -path '/var/lib/dpkg/*')"
if grep -q '^Package: overlay-dp$' /var/lib/dpkg/status; then exit 1; fi
echo purged
"#;

/// Runs a package's removal script with the arguments `$upgrade` and `$remove`. The program is a stub,
/// which makes a backup if /tmp/state exists.
const REMOVALS: &str = r#"
stub=$(mktemp -d)
cat > $stub/overlay-dp <<'END'
#!/bin/sh
case "$1 $2" in
    'cluster backup') cp /tmp/state "$3" ;;
    'detach --force') rm -r /var/lib/overlay-dp/default /run/overlay-dp/default ;;
esac
END
chmod +x $stub/overlay-dp
PATH=$stub:$PATH
backups=/var/lib/overlay-dp/default/cluster/backups
rm -rf /tmp/state

# A worker keeps nothing.
mkdir -p /var/lib/overlay-dp/default /run/overlay-dp/default
output=$(sh "$1" $remove)
test -z "$output$(ls /var/lib/overlay-dp)"

# A manager whose agent is stopped keeps the newest backup, but not in an upgrade.
mkdir -p $backups /run/overlay-dp/default
echo newest > $backups/before-1.backup
touch -d yesterday $backups/before-0.backup $backups/cluster-1.backup
sh "$1" $upgrade
test "$(ls /var/lib/overlay-dp)" = default
first=$(sh "$1" $remove | grep -o '/var/lib/.*')
test ! -e $backups

# A running manager makes a new one, and the earlier removal's stays.
sleep 1
mkdir -p $backups /run/overlay-dp/default
touch $backups/cluster-2.backup
echo current > /tmp/state
second=$(sh "$1" $remove | grep -o '/var/lib/.*')
grep -x newest "$first"
grep -x current "$second"
"#;

/// Runs the packages' first script beside stubs for the installed program and for systemd.
const UPGRADES: &str = r#"
stub=$(mktemp -d)
printf '#!/bin/sh\n[ -n "$version" ] && echo "overlay-dp $version"' > $stub/overlay-dp
printf '#!/bin/sh\n[ "$1 $state" = "is-active running" ]' > $stub/systemctl
chmod +x $stub/*
PATH=$stub:$PATH

# The arguments of dpkg and of rpm.
for argument in upgrade 2; do
    for version in 0.1.0 0.8.0; do
        export version
        if state=running sh "$1" $argument 2> $stub/refusal; then exit 1; fi
        test "$(wc -l < $stub/refusal)" = 1
        grep "$version is running.*upgrade to 0.9.0 first, or stop all agents" $stub/refusal
        state=stopped sh "$1" $argument
    done
    for version in '' 0.9.0 0.10.0 1.0.0; do
        state=running sh "$1" $argument
    done
done
version=0.8.0 state=running sh "$1" abort-upgrade
"#;

/// Configures Debian's Docker as on its first installation, with and without xtask's wrapper.
const SERVICES: &str = r#"
for helper in deb-systemd-helper deb-systemd-invoke invoke-rc.d update-rc.d; do
    install -D "$1" /tmp/wrappers/$helper
done
printf '#!/bin/sh\ntouch /tmp/started\nexit 101' > /usr/sbin/policy-rc.d
chmod +x /usr/sbin/policy-rc.d
export DPKG_MAINTSCRIPT_PACKAGE=docker.io DPKG_MAINTSCRIPT_NAME=postinst
configure="/var/lib/dpkg/info/docker.io.postinst configure"
forget() {
    rm -f /tmp/started
    find /etc/systemd /etc/rc?.d /var/lib/systemd -name '*docker*' ! -type d -delete
}
enabled() { find /etc/systemd /etc/rc?.d -type l -name 'docker.*' -o -name 'S*docker'; }

forget
$configure
test -n "$(enabled)"
test -e /tmp/started

forget
PATH=/tmp/wrappers:$PATH $configure
test ! -e /tmp/started
# A later upgrade, without the wrapper.
$configure 20.10
test -z "$(enabled)"
"#;

/// Runs a script in a copy of this system, with a copy of `file` as `$1`. Returns its output.
fn run_in_copy(file: &Path, script: &str) -> Result<String> {
    let name = file.file_name().context("no file name")?.display();
    let dir =
        std::env::temp_dir().join(format!("overlay-dp-package-{}-{name}", std::process::id()));
    fs::create_dir_all(&dir)?;
    let done = Command::new("unshare")
        .args([
            "--mount", "--net", "--pid", "--fork", "sh", "-c", COPY, "copy",
        ])
        .args([dir.as_os_str(), file.as_os_str(), script.as_ref()])
        .output();
    fs::remove_dir_all(&dir)?;
    let done = done?;
    let shown = String::from_utf8_lossy(&[done.stdout, done.stderr].concat()).into_owned();
    ensure!(done.status.success(), "{shown}");
    Ok(shown)
}

fn root() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("..")
}

fn dist(file: &str) -> Result<String> {
    let path = Path::new(env!("CARGO_MANIFEST_DIR"))
        .join("dist")
        .join(file);
    fs::read_to_string(&path).with_context(|| path.display().to_string())
}

/// Builds the package. For one test alone: two at a time would write the same files.
fn deb() -> Result<PathBuf> {
    let cargo = std::env::var_os("CARGO").unwrap_or_else(|| "cargo".into());
    let done = Command::new(cargo)
        .args(["xtask", "deb", "--debug"])
        .current_dir(root())
        .output()?;
    let said = String::from_utf8_lossy(&done.stderr);
    ensure!(done.status.success(), "{said}");
    let written = |line: &str| {
        Some(
            line.strip_prefix("==> ")?
                .strip_suffix(" written")?
                .to_owned(),
        )
    };
    let mut lines = said.lines().rev();
    let deb = lines.find_map(written).with_context(|| said.to_string())?;
    Ok(deb.into())
}

#[test]
fn a_copied_unit_gets_the_address_families() -> Result<()> {
    let families = |file: &str| -> Result<String> {
        let text = dist(file)?;
        let mut lines = text.lines();
        let line = lines.find_map(|line| line.strip_prefix("RestrictAddressFamilies="));
        Ok(line.context("no address families")?.to_owned())
    };
    let unit = families("overlay-dp.service")?;
    let added = families("overlay-dp.service.d/10-address-families.conf")?;
    ensure!(unit == added, "{unit}, but {added}");
    Ok(())
}

#[test]
fn the_debian_package_comes_and_goes() -> Result<()> {
    let released = || fs::read_dir(root().join("target/debian")).map_or(0, Iterator::count);
    let before = released();
    let deb = deb()?;
    ensure!(
        released() == before
            && deb
                .parent()
                .is_some_and(|dir| dir.ends_with("debian-debug")),
        "the debug package has changed what the image is built from"
    );
    let depends = Command::new("dpkg-deb")
        .arg("-f")
        .arg(&deb)
        .arg("Depends")
        .output()?;
    let depends = String::from_utf8(depends.stdout)?;
    ensure!(depends.starts_with("libc6 (>= 2."), "{depends}");
    let contents = Command::new("dpkg-deb").arg("-c").arg(&deb).output()?;
    let contents = String::from_utf8(contents.stdout)?;
    let readme = fs::read_to_string(root().join("README.md"))?;
    let links = readme.split("](").skip(1).filter_map(|rest| {
        let link = rest.split([')', '#']).next()?;
        link.starts_with("overlay-dp/").then_some(link)
    });
    let mut found = 0;
    for link in links {
        let file = format!("./usr/share/doc/overlay-dp/{link}\n");
        ensure!(
            contents.contains(&file),
            "README leads to no {link}: {contents}"
        );
        found += 1;
    }
    ensure!(found > 0, "README has no links");
    let shown = run_in_copy(&deb, LIFE)?;
    ensure!(shown.contains("purged"), "{shown}");
    image::is_built(&deb)
}

#[test]
fn the_services_of_installed_test_tools_stay_disabled() -> Result<()> {
    run_in_copy(&root().join("xtask/src/packages/no-services.sh"), SERVICES).map(drop)
}

#[test]
fn removing_either_package_keeps_a_managers_backup() -> Result<()> {
    for (script, arguments) in [
        ("debian/prerm", "upgrade=upgrade remove=remove"),
        ("rpm/preun", "upgrade=1 remove=0"),
    ] {
        let path = root().join("overlay-dp/dist").join(script);
        run_in_copy(&path, &format!("{arguments}{REMOVALS}")).context(script)?;
    }
    Ok(())
}

#[test]
fn neither_package_replaces_a_running_agent_that_is_too_old() -> Result<()> {
    run_in_copy(&root().join("overlay-dp/dist/debian/preinst"), UPGRADES).map(drop)
}

#[test]
fn the_manifest_fits_the_unit_and_the_conflist() -> Result<()> {
    let text = dist("kubernetes/overlay-dp.yaml")?;
    let objects: Vec<Value> = serde_saphyr::from_multiple(&text)?;
    let find = |kind: &str| {
        let found = objects.iter().find(|object| object["kind"] == kind);
        found.with_context(|| format!("no {kind}"))
    };
    let [secret, config, set] = [find("Secret")?, find("ConfigMap")?, find("DaemonSet")?];
    // Applied again, an empty Secret leaves what is there.
    ensure!(secret.get("data").or(secret.get("stringData")).is_none());
    let role = &find("Role")?["rules"][0];
    ensure!(role["resourceNames"][0] == secret["metadata"]["name"]);
    for binding in [find("RoleBinding")?, find("ClusterRoleBinding")?] {
        let of = binding["roleRef"]["kind"].as_str().unwrap_or_default();
        ensure!(binding["roleRef"]["name"] == find(of)?["metadata"]["name"]);
        let account = &binding["subjects"][0]["name"];
        ensure!(*account == find("ServiceAccount")?["metadata"]["name"]);
        ensure!(*account == set["spec"]["template"]["spec"]["serviceAccountName"]);
    }

    // Pods have the cluster's DNS, and the rest as everywhere.
    let conflist = config["data"]["10-overlay-dp.conflist"].as_str();
    let conflist: Value = serde_json::from_str(conflist.context("no conflist")?)?;
    let mut shipped: Value = serde_json::from_str(&dist("cni/10-overlay-dp.conflist")?)?;
    let capabilities = shipped["plugins"][0]["capabilities"].as_object_mut();
    capabilities.context("no capabilities")?.remove("dns");
    ensure!(
        conflist["plugins"][0]["capabilities"] == shipped["plugins"][0]["capabilities"],
        "{conflist:#}"
    );
    ensure!(
        conflist["plugins"][0]["network"] == config["data"]["network"],
        "the agents connect to another network"
    );

    let pod = &set["spec"]["template"]["spec"];
    ensure!(pod["hostNetwork"] == true, "{pod:#}");
    ensure!(
        set["spec"]["selector"]["matchLabels"] == set["spec"]["template"]["metadata"]["labels"]
    );
    let agent = &pod["containers"][0];
    let words = agent["command"].as_array().context("no command")?;
    let words: Vec<&str> = words.iter().filter_map(Value::as_str).collect();
    let unit = dist("overlay-dp.service")?;
    let of_unit = unit
        .lines()
        .find_map(|line| line.strip_prefix("CapabilityBoundingSet="));
    let mut wanted = String::from("--bounding-set=-all");
    for name in of_unit.context("no capabilities")?.split_whitespace() {
        wanted += &format!(",+{}", name.trim_start_matches("CAP_").to_lowercase());
    }
    ensure!(
        words.contains(&format!("{wanted},+ipc_lock").as_str()),
        "{words:?}"
    );

    // What it is started with is what the command line takes.
    let start = words.iter().position(|word| *word == "/usr/bin/overlay-dp");
    let line: Vec<&str> = words[start.context("no overlay-dp")?..].to_vec();
    // The kubelet replaces variables with their values.
    let expanded = line
        .iter()
        .map(|word| word.replace("$(", "").replace(')', ""));
    <overlay_cli::args::Cli as clap::Parser>::try_parse_from(expanded)?;
    let secret = secret["metadata"]["name"].as_str().unwrap_or_default();
    ensure!(
        line.contains(&format!("--join-secret={secret}").as_str()),
        "{line:?}"
    );

    // Each reference has what it refers to.
    let names = |list: &Value| -> BTreeSet<String> {
        let list = list.as_array().into_iter().flatten();
        list.filter_map(|o| o["name"].as_str().map(str::to_owned))
            .collect()
    };
    let volumes = names(&pod["volumes"]);
    for container in [agent, &pod["initContainers"][0]] {
        let mounts = names(&container["volumeMounts"]);
        ensure!(mounts.is_subset(&volumes), "{mounts:?} of {volumes:?}");
    }
    let variables = agent["env"].as_array().context("no variables")?;
    for variable in variables {
        let name = variable["name"].as_str().unwrap_or_default();
        let used = words
            .iter()
            .any(|word| word.contains(&format!("$({name})")));
        ensure!(used, "{name} is not used");
        let source = &variable["valueFrom"]["configMapKeyRef"];
        if let Some(key) = source["key"].as_str() {
            ensure!(source["name"] == config["metadata"]["name"], "{source}");
            ensure!(config["data"][key].is_string(), "no {key}");
        }
    }

    // What removes it knows all places where it was installed.
    let remove: Value = serde_saphyr::from_str(&dist("kubernetes/remove.yaml")?)?;
    let paths = |set: &Value| -> BTreeSet<String> {
        let volumes = set["spec"]["template"]["spec"]["volumes"].as_array();
        let path = |volume: &Value| volume["hostPath"]["path"].as_str().map(str::to_owned);
        volumes.into_iter().flatten().filter_map(path).collect()
    };
    for path in paths(set) {
        let known = paths(&remove);
        ensure!(
            known.iter().any(|known| path.starts_with(known)),
            "{path} is not in {known:?}"
        );
    }
    Ok(())
}
