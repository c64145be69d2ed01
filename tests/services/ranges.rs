//! Ranges of published ports, and `service update`.

use std::net::{IpAddr, SocketAddr, TcpListener};

use anyhow::{Context as _, Result, ensure};
use overlay_lab::{Container, Host, Lab, Ns, Outside, Teller, Told, ask_udp, wait_until};

use super::{SOON, at};

/// The ports at which the containers here listen: both ends of a range, and one in between.
const SERVED: [u16; 3] = [20_000, 25_000, 29_999];

/// A container publishes ranges on `host`. Needs a container with port 8080 there.
pub fn of_a_container(lab: &Lab, outside: &Outside, host: &Host) -> Result<()> {
    let ns = lab.add_container("ftp")?;
    serve(&ns)?;
    let options = format!(
        "--network uber-net -p 20000-29999:20000-29999 -p {}:10000-19999:20000-29999/UDP",
        host.ip
    );
    let ftp = Container::attach(host, &ns, "ftp", &options)?;
    for port in SERVED {
        let told = Told::connect(&outside.ns, at(host, port))?;
        ensure!(told.server == port.to_string(), "{port}: {told:?}");
        let (server, _) = ask_udp(&outside.ns, at(host, port - 10_000))?;
        ensure!(server == port.to_string(), "{port}: {server}");
    }
    let listed = host.overlay("container ls")?;
    ensure!(listed.contains("20000-29999:20000-29999/tcp"), "{listed}");

    let spare = lab.add_container("spare")?;
    let add = format!(
        "container add x --network uber-net --netns {}",
        spare.name()
    );
    let listener = host.ns.within(|| Ok(TcpListener::bind("0.0.0.0:7050")?))?;
    for (publish, words) in [
        ("25000:1", ["25000/tcp", "'ftp'"]),
        ("19000-20000:1-1001", ["20000/tcp", "'ftp'"]),
        ("8000-8099:8000-8099", ["8080/tcp", "already published"]),
        ("7000-7099:7000-7099", ["7050/tcp", "in use"]),
        ("4700-4799:4700-4799/udp", ["4789/udp", "in use"]),
    ] {
        host.overlay_fails(&format!("{add} -p {publish}"), &words)?;
    }
    drop(listener);

    // The agent's probes are sent from a port in this range.
    let turn = Container::attach(
        host,
        &spare,
        "turn",
        "--network uber-net -p 32768-65535:32768-65535/udp",
    )?;
    lab.verify_clean(SOON)?;
    turn.detach(host)?;

    let hidden = host.ns.within(|| Ok(TcpListener::bind("0.0.0.0:20500")?))?;
    let found = host.overlay_any("verify")?.stdout;
    ensure!(found.contains("listens at 0.0.0.0:20500"), "{found}");
    drop(hidden);
    lab.verify_clean(SOON)?;
    ftp.detach(host)?;
    wait_until("the ranges are gone", SOON, || {
        let rules = host.ns.run("nft list ruleset");
        rules.is_ok_and(|rules| !rules.contains("9999"))
    })
}

/// A service's ports and check change, while clients are connected through a host without a task.
pub fn of_a_service_that_is_updated(lab: &Lab, outside: &Outside) -> Result<()> {
    let (home, entrance) = (lab.host(2), lab.host(3));
    let ns = lab.add_container("sip")?;
    serve(&ns)?;
    let created = home.overlay_json(
        "service create sip --network uber-net -p 5060:20000 -p 20000-25000:20000-25000",
    )?;
    let task = Container::attach(home, &ns, "sip.1", "--network uber-net --service sip")?;
    let leads = |port: u16, to: u16| {
        for ip in [entrance.ip.into(), "2001:db8:0:3::5".parse::<IpAddr>()?] {
            wait_until(&format!("port {port} of {ip} leads to {to}"), SOON, || {
                let told = Told::connect(&outside.ns, SocketAddr::new(ip, port));
                told.is_ok_and(|told| told.server == to.to_string())
            })?;
        }
        Told::connect(&outside.ns, at(entrance, port))
    };
    let (mut removed, in_range) = (leads(5060, 20_000)?, leads(25_000, 25_000)?);
    let vip: IpAddr = created["vips"][0].as_str().context("no VIP")?.parse()?;
    let mut open = [
        in_range,
        Told::connect(&entrance.ns, SocketAddr::new(vip, 20_000))?,
    ];
    let mut update = |options: &str, is_ready: bool| {
        let updated = entrance.overlay_json(&format!("service update SIP {options}"))?;
        ensure!(updated["vips"] == created["vips"], "{updated}");
        wait_until("the task's health follows", SOON, || {
            let tasks = entrance.overlay_json("service ps sip");
            tasks.is_ok_and(|tasks| tasks[0]["ready"] == is_ready)
        })?;
        lab.verify_clean(SOON)?;
        let echoed = open.iter_mut().try_for_each(|told| told.echo(1 << 16));
        echoed.with_context(|| options.to_owned())
    };

    update(
        "--publish-rm 20000-25000 --publish-add 20000-29999:20000-29999",
        true,
    )?;
    leads(29_999, 29_999)?;
    removed.echo(1)?;
    update(
        "--publish-rm 20000 --publish-add 5000-5099:29900-29999",
        true,
    )?;
    leads(5099, 29_999)?;
    ensure!(
        removed.echo(1).is_err(),
        "a removed port keeps its connection"
    );
    update(
        "--check tcp:1 --health-interval 100ms --health-retries 1",
        false,
    )?;
    update("--check tcp:20000", true)?;
    update("--check tcp:1", false)?;
    update("--no-healthcheck", true)?;

    let taken = "service update sip --publish-add 8000-8099:8000-8099";
    entrance.overlay_fails(taken, &["8080/tcp", "'web'"])?;
    ensure!(
        entrance
            .overlay("service ls -q")?
            .lines()
            .eq(["sip", "web"])
    );
    home.overlay("service rm sip")?;
    task.detach(home).map(drop)
}

/// Each server's name is its port.
fn serve(ns: &Ns) -> Result<()> {
    let serve = |port: &u16| Teller::serve(ns, *port, &port.to_string()).map(drop);
    SERVED.iter().try_for_each(serve)
}
