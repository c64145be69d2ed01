//! A guest: its network cable, its DHCP server, its power switch, and a way to run commands there.

use std::fs;
use std::path::PathBuf;
use std::process::Command;
use std::thread::sleep;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};
use overlay_lab::{Background, Done, Lab, Ns, check_signals, wait_until};

use super::image::{self, Image};
use crate::kernels::{Accel, Kernel, count_instructions, qemu};
use crate::process::run;

/// The hardware in which guests differ.
#[derive(Clone, Copy, Debug)]
pub struct Hardware {
    /// Number of queues of the network card.
    pub queues: u32,
    /// Whether the card may spread a packet over several buffers.
    pub mrg_rxbuf: bool,
    /// The card's name: `eth0`, or `ens3` if names are derived from the slot.
    pub uplink: &'static str,
}

/// Time limit for a command, which is enough for an emulated CPU, too.
const COMMAND: Duration = Duration::from_secs(600);
/// Time limit for booting.
const BOOT: Duration = Duration::from_secs(600);

pub struct Guest<'a> {
    /// `host1` or `host2`.
    pub name: String,
    pub hardware: Hardware,
    /// The address that it gets by DHCP.
    pub ip: String,
    lab: &'a Lab,
    kernel: &'a Kernel,
    accel: Accel,
    /// Whether its clock counts instructions.
    counted: bool,
    key: PathBuf,
    disk: PathBuf,
    /// Keeps another run from overwriting the disk.
    _lock: fs::File,
    _dhcp: Background,
    qemu: Option<Background>,
    /// An SSH connection that all commands share, because a handshake takes seconds on an emulated
    /// CPU.
    ssh: Option<Background>,
}

impl<'a> Guest<'a> {
    /// Creates guest `number` with its own disk and a cable to the lab's router. It is off. `lans` has
    /// the first three bytes of each guest's address.
    ///
    /// # Errors
    /// Returns an error if a command fails.
    pub fn new(
        number: usize,
        lans: [&str; 2],
        hardware: Hardware,
        lab: &'a Lab,
        kernel: &'a Kernel,
        accel: Accel,
        image: &Image,
    ) -> Result<Guest<'a>> {
        let name = format!("host{number}");
        let net = lans[number - 1];
        let disk = image::dir().join(format!("{name}.raw"));
        let lock = fs::File::create(disk.with_extension("lock"))?;
        lock.try_lock()
            .context("another task is using the guests: wait for its end")?;
        run(Command::new("cp")
            .arg("--sparse=always")
            .arg(&image.disk)
            .arg(&disk))?;
        let router = lab.router();
        let queues = if hardware.queues > 1 {
            "multi_queue"
        } else {
            ""
        };
        router.run(&format!("ip tuntap add to-{name} mode tap {queues}"))?;
        router.run(&format!("ip addr add {net}.1/24 dev to-{name}"))?;
        router.run(&format!("ip link set to-{name} up"))?;
        Ok(Guest {
            ip: format!("{net}.5"),
            _dhcp: serve_address(lab, &name, net)?,
            name,
            hardware,
            lab,
            kernel,
            accel,
            counted: false,
            key: image.key.clone(),
            disk,
            _lock: lock,
            qemu: None,
            ssh: None,
        })
    }

    /// Turns the guest on. QEMU ends with the thread that calls this.
    ///
    /// # Errors
    /// Returns an error if QEMU can't be started.
    pub fn power_on(&mut self) -> Result<()> {
        let Hardware {
            queues,
            mrg_rxbuf,
            uplink,
        } = self.hardware;
        let names = if uplink == "eth0" {
            "net.ifnames=0"
        } else {
            ""
        };
        let kernel_args = format!(
            "root=/dev/nvme0n1 rw console=ttyS0 systemd.hostname={} {names}",
            self.name
        );
        let mut words = qemu(self.kernel, self.accel, &kernel_args);
        let on = |on| if on { "on" } else { "off" };
        let more = [
            "-serial".to_owned(),
            format!("file:{}", self.console().display()),
            // The only kind of disk that Debian's cloud kernels support without a module.
            "-drive".to_owned(),
            format!(
                "file={},format=raw,if=none,id=disk,cache=unsafe",
                self.disk.display()
            ),
            "-device".to_owned(),
            "nvme,drive=disk,serial=disk,addr=8".to_owned(),
            "-device".to_owned(),
            "virtio-rng-pci,addr=9".to_owned(),
            "-netdev".to_owned(),
            format!(
                "tap,id=net,ifname=to-{},script=no,downscript=no,queues={queues}",
                self.name
            ),
            "-device".to_owned(),
            // QEMU's single-threaded emulation omits the guest's memory barriers, so it can lose a
            // queue's notification. With event indexes there is no further one, and the queue hangs.
            format!(
                "virtio-net-pci,netdev=net,addr=3,mq={},vectors={},mrg_rxbuf={},event_idx={}",
                on(queues > 1),
                2 * queues + 2,
                on(mrg_rxbuf),
                on(self.accel == Accel::Kvm)
            ),
        ];
        words.extend(more.map(Into::into));
        if self.counted {
            count_instructions(&mut words, "shift=1");
        }
        self.qemu = Some(Background::start(
            self.router().cmd(&words[0], &words[1..]),
        )?);
        Ok(())
    }

    /// Waits until the guest accepts commands.
    ///
    /// # Errors
    /// Returns an error if that takes too long.
    pub fn booted(&mut self) -> Result<()> {
        self.connect("")
    }

    /// Reboots the guest, as an administrator would, and waits for it.
    ///
    /// # Errors
    /// Returns the same errors as [`Guest::booted`], and an error if a command fails.
    pub fn reboot(&mut self) -> Result<()> {
        let before = self.run("cat /proc/sys/kernel/random/boot_id")?;
        // The connection may end before the command does.
        self.start("systemctl reboot")?.finish(COMMAND)?;
        self.ssh = None;
        self.connect(&before)
    }

    /// Makes measurements independent of the load on this machine: an emulated CPU gets a clock
    /// that counts its instructions. This reboots the guest.
    ///
    /// # Errors
    /// Returns the same errors as [`Guest::booted`].
    pub fn steady(&mut self) -> Result<()> {
        if self.accel == Accel::Kvm {
            return Ok(());
        }
        self.cut_power();
        self.counted = true;
        self.power_on()?;
        self.booted()
    }

    /// Turns the guest off. Whatever was only in its memory is lost.
    pub fn cut_power(&mut self) {
        (self.qemu, self.ssh) = (None, None);
    }

    /// Runs a command line in the guest's shell, and returns its output.
    ///
    /// # Errors
    /// Returns an error with all output if the exit status isn't 0.
    pub fn run(&self, line: &str) -> Result<String> {
        let done = self.start(line)?.finish(COMMAND)?;
        ensure!(
            done.status.success(),
            "{}# {line}: {}\n{}{}",
            self.name,
            done.status,
            done.stdout,
            done.stderr
        );
        Ok(done.stdout)
    }

    /// Copies a file to the guest.
    ///
    /// # Errors
    /// Returns an error if the file can't be read, if there isn't enough space, or if it takes too long.
    pub fn copy(&self, file: &std::path::Path, to: &str) -> Result<()> {
        let mut ssh = self.ssh(&["-o", "ControlMaster=no"]);
        ssh.arg(format!("cat > {to}"));
        let mut copying = ssh.stdin(fs::File::open(file)?).spawn()?;
        let has_ended = || !matches!(copying.try_wait(), Ok(None));
        if wait_until("the copy", COMMAND, has_ended).is_err() {
            copying.kill()?;
        }
        let status = copying.wait()?;
        ensure!(
            status.success(),
            "can't copy {} to {}",
            file.display(),
            self.name
        );
        Ok(())
    }

    /// The network namespace at the other end of the guest's cable.
    pub fn router(&self) -> &Ns {
        self.lab.router()
    }

    /// The file with the output of the kernel and of systemd.
    pub fn console(&self) -> PathBuf {
        image::dir().join(format!("{}.console", self.name))
    }

    fn start(&self, line: &str) -> Result<Background> {
        let mut ssh = self.ssh(&["-o", "ControlMaster=no"]);
        ssh.arg(line);
        Background::start(ssh)
    }

    /// Waits for a connection to the guest. `before` is the boot ID of an earlier boot, which
    /// doesn't count.
    fn connect(&mut self, before: &str) -> Result<()> {
        let deadline = Instant::now() + BOOT;
        while Instant::now() < deadline {
            check_signals()?;
            let alive = self.qemu.as_mut().is_some_and(Background::is_running);
            ensure!(alive, "{}: QEMU has ended", self.name);
            if !self.ssh.as_mut().is_some_and(Background::is_running) {
                let master = self.ssh(&["-M", "-N"]);
                self.ssh = Some(Background::start(master)?);
            }
            let asked = self.start("cat /proc/sys/kernel/random/boot_id")?;
            let Done { status, stdout, .. } = asked.finish(COMMAND)?;
            if status.success() && stdout != before {
                return Ok(());
            }
            sleep(Duration::from_secs(1));
        }
        bail!(
            "{} does not answer by ssh after {} s",
            self.name,
            BOOT.as_secs()
        )
    }

    fn ssh(&self, options: &[&str]) -> Command {
        let mut ssh = self.router().cmd("ssh", options);
        ssh.arg("-i").arg(&self.key);
        let socket = self.lab.dir().join(&self.name);
        ssh.arg("-S").arg(socket);
        for option in [
            "BatchMode=yes",
            "ConnectTimeout=20",
            "LogLevel=ERROR",
            "ServerAliveInterval=10",
            "StrictHostKeyChecking=no",
            "UserKnownHostsFile=/dev/null",
        ] {
            ssh.args(["-o", option]);
        }
        ssh.arg(format!("root@{}", self.ip));
        ssh
    }
}

impl Drop for Guest<'_> {
    fn drop(&mut self) {
        self.cut_power();
        let _ = fs::remove_file(&self.disk);
    }
}

fn serve_address(lab: &Lab, name: &str, net: &str) -> Result<Background> {
    let own = |kind| lab.dir().join(format!("{name}.{kind}"));
    let (config, leases, pid) = (own("conf"), own("leases"), own("pid"));
    let text = format!(
        "start {net}.5\nend {net}.5\nmax_leases 1\ninterface to-{name}\nlease_file {}\npidfile {}\n\
         option subnet 255.255.255.0\noption router {net}.1\noption lease 3600\n",
        leases.display(),
        pid.display()
    );
    fs::File::create(leases)?;
    fs::write(&config, text).with_context(|| config.display().to_string())?;
    let config = config.into_os_string();
    Background::start(
        lab.router()
            .cmd("busybox", ["udhcpd".into(), "-f".into(), config]),
    )
}
