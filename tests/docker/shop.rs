//! The stack of policy.md's walk-through. Each part is an nginx, which resolves names once and keeps its
//! connections open.
//!
//! ```text
//!   outside ── :8090 ── proxy ── api ─┬─ db
//!                                     └─ pay.example.test, outside
//! ```

use std::io::{self, BufRead as _, BufReader, ErrorKind, Write as _};
use std::net::{IpAddr, Ipv4Addr, SocketAddr, TcpStream};
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use overlay_lab::{Background, Debian, Dockerd, Host, Lab, NameServer, Ns, Outside, wait_until};

use crate::docker::bed::SOON;

/// The port of the outside server.
pub const PORT: u16 = 7443;
/// Another address of that server, which only `other.example.test` has.
pub const OTHER: IpAddr = IpAddr::V4(Ipv4Addr::new(203, 0, 113, 10));

const SUGGESTED: &str = r#"# shop
services:
  api:
    labels:
      overlay-dp.policy.from-proxy-tcp-80: "--from service:proxy --proto tcp --port 80"
      overlay-dp.policy.to-db-tcp-80: "--egress --to service:db --proto tcp --port 80"
      overlay-dp.policy.to-pay.example.test-tcp-7443: "--egress --to dns:pay.example.test --proto tcp --port 7443"
  db:
    labels:
      overlay-dp.policy.from-api-tcp-80: "--from service:api --proto tcp --port 80"
  proxy:
    labels:
      overlay-dp.policy.from-outside-tcp-80: "--from outside --proto tcp --port 80"
"#;

/// The outside server. Dropping this stops it.
pub struct World {
    _server: Background,
    _debian: Debian,
}

impl World {
    /// Also gives the daemons the image `shop`.
    pub fn start(
        lab: &Lab,
        outside: &Outside,
        resolver: &NameServer,
        dockers: &[Dockerd],
    ) -> Result<World> {
        let debian = Debian::with_engines()?;
        let (enter, dir) = (debian.enter(), lab.dir().display().to_string());
        let start = |script: String| {
            let mut command = outside.ns.cmd(&enter[0], &enter[1..]);
            command.args(["sh", "-ec", &script]);
            Background::start(command)
        };
        let programs = "/usr/sbin/nginx /bin/sh /bin/sleep";
        start(format!(
            "tar -chf {dir}/shop.tar /etc/passwd /etc/group /var/lib/nginx {programs} $(ldd \
             {programs} | grep -o '/[^ ]* ' | sort -u)"
        ))?
        .finish(SOON)?
        .ok()?;
        for docker in dockers {
            docker.docker(&format!("import {dir}/shop.tar shop"))?;
        }
        outside
            .ns
            .run(&format!("ip addr replace {OTHER}/24 dev eth0"))?;
        resolver.set("pay.example.test", [outside.ip]);
        resolver.set("other.example.test", [OTHER]);
        std::fs::write(
            format!("{dir}/pay.conf"),
            config(
                &dir,
                &format!("server {{ listen {PORT}; return 200 pay!; }}"),
            ),
        )?;
        let server = start(format!(
            "exec /usr/sbin/nginx -e stderr -g 'master_process off;' -c {dir}/pay.conf"
        ))?;
        Ok(World {
            _server: server,
            _debian: debian,
        })
    }
}

fn config(dir: &str, http: &str) -> String {
    format!(
        r#"daemon off; pid {dir}/nginx.pid; events {{}} http {{ access_log off; proxy_http_version 1.1; proxy_set_header Connection ""; {http} }}"#
    )
}

/// The section `services` of the file. `more` returns further lines for a service.
pub fn services(more: impl Fn(&str) -> String) -> String {
    let pool =
        |name, server: &str| format!("upstream {name}-pool {{ server {server}; keepalive 4; }}");
    let pass = |path, name| format!("location /{path} {{ proxy_pass http://{name}-pool; }}");
    let pay = pool("pay", &format!("pay.example.test:{PORT}"));
    let service = |(name, http): (&str, String)| {
        let (config, nginx) = (config("", &http), "/usr/sbin/nginx -e stderr -c /conf");
        format!(
            r#"  {name}:
    image: shop
    stop_signal: SIGQUIT
    command:
      - /bin/sh
      - -c
      - echo '{config}' > /conf; until {nginx} -t; do sleep 1; done; exec {nginx}
    healthcheck: {{test: test -s /nginx.pid, interval: 500ms, start_period: 240s}}
{}"#,
            more(name)
        )
    };
    let all = [
        ("db", "server { return 200 db!; }".to_owned()),
        (
            "api",
            format!(
                "{} {pay} server {{ {} {} }}",
                pool("db", "db"),
                pass("db", "db"),
                pass("pay", "pay")
            ),
        ),
        (
            "proxy",
            format!("{} server {{ {} }}", pool("api", "api"), pass("", "api")),
        ),
    ];
    format!(
        "services:\n{}    ports: ['8090:80']\n",
        all.map(service).concat()
    )
}

/// A client that keeps its connection. Like any pool, it connects again if the server has closed that.
pub struct Client<'a> {
    from: &'a Ns,
    to: SocketAddr,
    idle: Option<TcpStream>,
}

impl<'a> Client<'a> {
    pub fn new(outside: &'a Outside, host: &Host) -> Client<'a> {
        Client {
            from: &outside.ns,
            to: (host.ip, 8090).into(),
            idle: None,
        }
    }

    /// Has `api` ask both of its servers.
    pub fn request(&mut self) -> Result<()> {
        for path in ["db", "pay"] {
            let is_closed = |error: &io::Error| {
                matches!(
                    error.kind(),
                    ErrorKind::UnexpectedEof | ErrorKind::ConnectionReset | ErrorKind::BrokenPipe
                )
            };
            let reused = self
                .idle
                .take()
                .map(|stream| exchange(stream, path))
                .filter(|result| !result.as_ref().is_err_and(is_closed));
            let result = match reused {
                Some(result) => result,
                None => exchange(
                    self.from
                        .within(|| Ok(TcpStream::connect_timeout(&self.to, SOON)?))?,
                    path,
                ),
            };
            self.idle = Some(result.with_context(|| format!("GET /{path}"))?);
        }
        Ok(())
    }

    /// Sends requests while `work` runs. None may fail.
    pub fn during<T>(&mut self, work: impl FnOnce() -> Result<T>) -> Result<T> {
        let is_done = AtomicBool::new(false);
        std::thread::scope(|scope| {
            let load = scope.spawn(|| {
                while !is_done.load(Ordering::Relaxed) {
                    self.request()?;
                    std::thread::sleep(Duration::from_millis(100));
                }
                self.request()
            });
            let result = work();
            is_done.store(true, Ordering::Relaxed);
            load.join()
                .expect("the client has panicked")
                .context("a request has failed")
                .and(result)
        })
    }
}

fn exchange(mut stream: TcpStream, path: &str) -> io::Result<TcpStream> {
    stream.set_read_timeout(Some(SOON))?;
    stream.write_all(format!("GET /{path} HTTP/1.1\r\nHost: shop\r\n\r\n").as_bytes())?;
    let (mut reader, mut status, mut rest) = (BufReader::new(&stream), String::new(), Vec::new());
    if reader.read_line(&mut status)? == 0 {
        return Err(ErrorKind::UnexpectedEof.into());
    }
    if status.contains(" 200 ") {
        reader.read_until(b'!', &mut rest)?;
    }
    rest.ends_with(format!("{path}!").as_bytes())
        .then_some(stream)
        .ok_or(io::Error::other(status))
}

/// Runs the manual's commands that begin like one of `starts`, as printed. Returns the last one's output.
pub fn follow_manual(host: &Host, starts: &[&str]) -> Result<String> {
    starts.iter().try_fold(String::new(), |_, start| {
        let mut commands = include_str!("../../overlay-dp/docs/policy.md")
            .lines()
            .filter_map(|line| line.strip_prefix("    overlay-dp "));
        host.overlay(
            commands
                .find(|command| command.starts_with(start))
                .with_context(|| format!("the manual lacks '{start}'"))?,
        )
    })
}

/// Starts the audit, and returns the labels once all connections are among them.
pub fn audit(host: &Host) -> Result<String> {
    follow_manual(host, &["policy default shop_net audit", "policy add try"])?;
    let suggest = || follow_manual(host, &["policy suggest shop_net"]);
    let _ = wait_until("all connections are seen", 3 * SOON, || {
        suggest().is_ok_and(|labels| labels == SUGGESTED)
    });
    let labels = suggest()?;
    ensure!(labels == SUGGESTED, "{labels}");
    Ok(labels)
}

/// Writes the files, and returns their paths, each after `option`.
pub fn write_files(lab: &Lab, option: &str, texts: [&str; 2]) -> Result<String> {
    let mut options = String::new();
    for (number, text) in texts.iter().filter(|text| !text.is_empty()).enumerate() {
        let file = lab.dir().join(format!("shop{number}.yml"));
        std::fs::write(&file, format!("version: '3.8'\n{text}"))?;
        options += &format!(" {option} {}", file.display());
    }
    Ok(options)
}
