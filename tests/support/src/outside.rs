//! A machine outside the overlay, behind the lab's router. It knows only the hosts' underlay addresses.

use std::io::{BufRead as _, BufReader, ErrorKind, Read as _, Write as _};
use std::net::{
    IpAddr, Ipv4Addr, Ipv6Addr, Shutdown, SocketAddr, TcpListener, TcpStream, UdpSocket,
};
use std::thread::JoinHandle;
use std::time::Duration;

use anyhow::{Context, Result, anyhow, ensure};
use rustix::net::{RecvFlags, recvfrom};
use socket2::{Domain, Socket, Type};

use crate::lab::{Host, Lab};
use crate::ns::Ns;

/// Timeout for an answer.
const PATIENCE: Duration = Duration::from_secs(5);

/// The outside machine.
#[derive(Debug)]
pub struct Outside {
    /// Its namespace.
    pub ns: Ns,
    /// Its address.
    pub ip: IpAddr,
    /// Its IPv6 address, valid after [`Outside::with_ipv6`].
    pub ip6: IpAddr,
}

impl Outside {
    /// Creates the machine, and connects it to the router.
    ///
    /// # Errors
    /// Returns an error if a command fails.
    pub fn connect(lab: &Lab) -> Result<Outside> {
        let ns = lab.add_container("outside")?;
        let router = lab.router();
        ns.add_veth("eth0", router, "to-outside")?;
        ns.run("ip link set lo up")?;
        ns.run("ip addr add 203.0.113.9/24 dev eth0")?;
        router.run("ip addr add 203.0.113.1/24 dev to-outside")?;
        router.run("ethtool -K to-outside gro on")?;
        router.run("ip link set to-outside up")?;
        ns.run("ip link set eth0 up")?;
        ns.run("ip route add default via 203.0.113.1")?;
        Ok(Outside {
            ns,
            ip: Ipv4Addr::new(203, 0, 113, 9).into(),
            ip6: Ipv6Addr::new(0x2001, 0xdb8, 0, 9, 0, 0, 0, 9).into(),
        })
    }

    /// Opens a TCP connection from this port of its IPv4 address.
    ///
    /// # Errors
    /// Returns an error if the port is taken, or the server doesn't accept in time.
    pub fn connect_from(&self, port: u16, to: SocketAddr) -> Result<TcpStream> {
        let open = || Ok(Socket::new(Domain::IPV4, Type::STREAM, None)?);
        let socket = self.ns.within(open)?;
        socket.bind(&SocketAddr::new(self.ip, port).into())?;
        socket.connect_timeout(&to.into(), PATIENCE)?;
        socket.set_read_timeout(Some(PATIENCE))?;
        Ok(socket.into())
    }

    /// Gives it, the router and the hosts IPv6 addresses: host n has `2001:db8:0:n::5`.
    ///
    /// # Errors
    /// Returns an error if a command fails.
    pub fn with_ipv6(&self, lab: &Lab) -> Result<()> {
        let router = lab.router();
        router.run("sysctl -qw net.ipv6.conf.all.forwarding=1")?;
        router.run("ip addr add 2001:db8:0:9::1/64 dev to-outside nodad")?;
        self.ns
            .run("ip addr add 2001:db8:0:9::9/64 dev eth0 nodad")?;
        self.ns.run("ip route add default via 2001:db8:0:9::1")?;
        for (number, host) in (1..).zip(lab.hosts()) {
            let port = format!("to-{}", host.ns.label());
            router.run(&format!(
                "ip addr add 2001:db8:0:{number}::1/64 dev {port} nodad"
            ))?;
            host.ns.run(&format!(
                "ip addr add 2001:db8:0:{number}::5/64 dev eth0 nodad"
            ))?;
            host.ns
                .run(&format!("ip route add default via 2001:db8:0:{number}::1"))?;
        }
        Ok(())
    }
}

/// A server that tells its name and the client's address. It sends them as a line on each TCP
/// connection, and then echoes what it gets; over UDP, it answers each datagram with them.
#[derive(Debug)]
pub struct Teller {
    sockets: [Socket; 2],
    threads: [JoinHandle<()>; 2],
}

impl Teller {
    /// Serves in a namespace, on all its addresses, until it is closed or this process ends.
    ///
    /// # Errors
    /// Returns an error if the port is taken.
    pub fn serve(ns: &Ns, port: u16, name: &str) -> Result<Teller> {
        let any = SocketAddr::from((Ipv6Addr::UNSPECIFIED, port));
        let (tcp, udp) = ns.within(|| {
            // A process that another thread is starting may still have an earlier server's socket.
            let udp = Socket::new(Domain::IPV6, Type::DGRAM, None)?;
            udp.set_reuse_address(true)?;
            udp.bind(&any.into())?;
            Ok((TcpListener::bind(any)?, UdpSocket::from(udp)))
        })?;
        let (tcp_name, udp_name) = (name.to_owned(), name.to_owned());
        let sockets = [tcp.try_clone()?.into(), udp.try_clone()?.into()];
        let accepting = std::thread::spawn(move || {
            let is_shut_down = |error: &std::io::Error| error.kind() == ErrorKind::InvalidInput;
            let streams = tcp
                .incoming()
                .take_while(|stream| !stream.as_ref().is_err_and(is_shut_down));
            for stream in streams.flatten() {
                let name = tcp_name.clone();
                std::thread::spawn(move || tell(stream, &name));
            }
        });
        let answering = std::thread::spawn(move || {
            let mut room = [0; 2048];
            while let Ok((.., Some(from))) = recvfrom(&udp, &mut room, RecvFlags::empty())
                && let Ok(from) = SocketAddr::try_from(from)
            {
                let _ = udp.send_to(format!("{udp_name} {}", seen(from)).as_bytes(), from);
            }
        });
        let threads = [accepting, answering];
        Ok(Teller { sockets, threads })
    }

    /// Closes the ports. The connections that it has accepted go on.
    ///
    /// # Errors
    /// Returns an error if one of its threads has panicked.
    pub fn close(self) -> Result<()> {
        for (socket, thread) in self.sockets.into_iter().zip(self.threads) {
            // This wakes the thread, even though it fails for a UDP socket without a peer.
            let _ = socket.shutdown(Shutdown::Read);
            thread
                .join()
                .map_err(|_| anyhow!("a server has panicked"))?;
        }
        Ok(())
    }
}

fn seen(from: SocketAddr) -> IpAddr {
    from.ip().to_canonical()
}

fn tell(mut stream: TcpStream, name: &str) -> std::io::Result<()> {
    let from = seen(stream.peer_addr()?);
    stream.write_all(format!("{name} {from}\n").as_bytes())?;
    let mut room = vec![0; 65536];
    loop {
        match stream.read(&mut room) {
            Ok(0) => return Ok(()),
            Ok(len) => stream.write_all(&room[..len])?,
            Err(error) if error.kind() == ErrorKind::Interrupted => {}
            Err(error) => return Err(error),
        }
    }
}

/// A connection to a [`Teller`].
#[derive(Debug)]
pub struct Told {
    /// The server's name.
    pub server: String,
    /// The client's address, as the server sees it.
    pub client: IpAddr,
    stream: BufReader<TcpStream>,
}

impl Told {
    /// Connects from a namespace.
    ///
    /// # Errors
    /// Returns an error if the server doesn't answer in time.
    pub fn connect(from: &Ns, to: impl Into<SocketAddr>) -> Result<Told> {
        let to = to.into();
        let connect = || Ok(TcpStream::connect_timeout(&to, PATIENCE)?);
        let stream = from
            .within(connect)
            .with_context(|| format!("{} to {to}", from.label()))?;
        stream.set_read_timeout(Some(PATIENCE))?;
        stream.set_write_timeout(Some(PATIENCE))?;
        let mut stream = BufReader::new(stream);
        let mut line = String::new();
        let read = stream.read_line(&mut line);
        read.and_then(|len| {
            (len > 0)
                .then_some(())
                .ok_or(ErrorKind::UnexpectedEof.into())
        })
        .with_context(|| format!("{} to {to}: nothing is told", from.label()))?;
        let (server, client) = parse(&line)?;
        Ok(Told {
            server,
            client,
            stream,
        })
    }

    /// The client's port.
    ///
    /// # Errors
    /// Returns an error if the socket has none any more.
    pub fn port(&self) -> Result<u16> {
        Ok(self.stream.get_ref().local_addr()?.port())
    }

    /// Sends `len` bytes, and checks that the server echoes them.
    ///
    /// # Errors
    /// Returns an error if they don't come back, or others do.
    pub fn echo(&mut self, len: usize) -> Result<()> {
        let bytes: Vec<u8> = (0..len).map(|n| (n % 251) as u8).collect();
        let mut back = vec![0; len];
        let mut writer = self.stream.get_ref().try_clone()?;
        std::thread::scope(|scope| {
            let sent = scope.spawn(|| writer.write_all(&bytes));
            let got = self.stream.read_exact(&mut back);
            got.context("what was sent does not come back")?;
            Ok::<_, anyhow::Error>(sent.join().expect("no panic")?)
        })?;
        ensure!(back == bytes, "other bytes come back");
        Ok(())
    }
}

/// Asks a [`Teller`] over UDP for its name and the client's address.
///
/// # Errors
/// Returns an error if no answer comes from that address in time.
pub fn ask_udp(from: &Ns, to: impl Into<SocketAddr>) -> Result<(String, IpAddr)> {
    let to = to.into();
    let any: IpAddr = match to {
        SocketAddr::V4(_) => Ipv4Addr::UNSPECIFIED.into(),
        SocketAddr::V6(_) => Ipv6Addr::UNSPECIFIED.into(),
    };
    let socket = from.within(|| Ok(UdpSocket::bind((any, 0))?))?;
    // A connected socket accepts no other sender.
    socket.connect(to)?;
    socket.set_read_timeout(Some(PATIENCE))?;
    socket.send(b"?")?;
    let mut room = [0; 2048];
    let len = socket
        .recv(&mut room)
        .with_context(|| format!("{} asks {to} over UDP", from.label()))?;
    parse(std::str::from_utf8(&room[..len])?)
}

fn parse(line: &str) -> Result<(String, IpAddr)> {
    let told = line.trim().split_once(' ');
    let (server, client) = told.with_context(|| format!("'{line}' tells nothing"))?;
    Ok((server.to_owned(), client.parse()?))
}

impl Host {
    /// This host's own address on a network, that of its router.
    ///
    /// # Errors
    /// Returns an error if it has none.
    pub fn router_ip(&self, vni: u32) -> Result<IpAddr> {
        let text = self.ns.run(&format!("ip -4 -o addr show dev ovr-{vni}"))?;
        let mut words = text.split_whitespace();
        let ip = words.find_map(|word| word.split_once('/')?.0.parse().ok());
        ip.with_context(|| format!("no address: {text}"))
    }
}
