//! The TCP and UDP sockets of the calling thread's network namespace, from `/proc`.

use std::collections::HashSet;
use std::fs::{self, File};
use std::io::{self, BufRead as _, BufReader};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};

/// `TCP_ESTABLISHED`, which is also the state of UDP sockets with a peer.
const ESTABLISHED: u8 = 1;
/// `TCP_SYN_SENT`
const SYN_SENT: u8 = 2;
/// `TCP_FIN_WAIT1` and `TCP_FIN_WAIT2`
const FIN_WAIT: [u8; 2] = [4, 5];
/// `TCP_TIME_WAIT`
const TIME_WAIT: u8 = 6;
/// `TCP_CLOSE`, which is also the state of UDP sockets without a peer.
const CLOSE: u8 = 7;
/// `TCP_CLOSE_WAIT`
const CLOSE_WAIT: u8 = 8;
/// `TCP_LISTEN`
const LISTEN: u8 = 10;

/// A socket. IPv4-mapped addresses are given as IPv4.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Socket {
    /// Its own address.
    pub local: SocketAddr,
    /// The address that it is connected to.
    pub peer: SocketAddr,
    state: u8,
    inode: u64,
}

impl Socket {
    /// Whether it has a peer, and neither side is opening or closing the connection.
    pub fn is_established(&self) -> bool {
        self.state == ESTABLISHED
    }

    /// Whether it has stopped sending, and may still receive.
    pub fn has_only_sent_fin(&self) -> bool {
        FIN_WAIT.contains(&self.state)
    }

    /// Whether its peer has stopped sending, and it may still send.
    pub fn has_only_received_fin(&self) -> bool {
        self.state == CLOSE_WAIT
    }
}

/// All UDP sockets that have a port.
///
/// # Errors
/// Fails if the list can't be read.
pub fn udp() -> io::Result<Vec<Socket>> {
    list("udp", |_| true)
}

/// The TCP sockets that have a connection.
///
/// # Errors
/// Fails if the list can't be read.
pub fn tcp_connections() -> io::Result<Vec<Socket>> {
    let mut all = list("tcp", |_| true)?;
    all.retain(|socket| ![SYN_SENT, TIME_WAIT, CLOSE, LISTEN].contains(&socket.state));
    Ok(all)
}

/// How many TCP connections the namespace has opened and accepted since it was created.
pub fn tcp_opens() -> Option<u64> {
    let snmp = fs::read_to_string("/proc/thread-self/net/snmp").ok()?;
    let mut lines = snmp.lines().filter(|line| line.starts_with("Tcp:"));
    let counters = lines.next()?.split(' ').zip(lines.next()?.split(' '));
    let opens = counters.filter(|(name, _)| ["ActiveOpens", "PassiveOpens"].contains(name));
    opens.map(|(_, value)| value.parse::<u64>().ok()).sum()
}

/// The addresses at which TCP sockets listen.
///
/// # Errors
/// Fails if the list can't be read.
pub fn tcp_listeners() -> io::Result<Vec<SocketAddr>> {
    // The kernel lists these first, and a busy host has far more of the others.
    let all = list("tcp", |socket| socket.state == LISTEN)?;
    Ok(all.iter().map(|socket| socket.local).collect())
}

/// The addresses at which UDP sockets receive from anybody, except for the sockets of this process.
///
/// # Errors
/// Fails if the list can't be read.
pub fn other_udp_listeners() -> io::Result<Vec<SocketAddr>> {
    let (mut all, own) = (udp()?, own_inodes());
    all.retain(|socket| socket.state == CLOSE && !own.contains(&socket.inode));
    Ok(all.iter().map(|socket| socket.local).collect())
}

fn own_inodes() -> HashSet<u64> {
    let inode = |entry: fs::DirEntry| {
        let target = fs::read_link(entry.path()).ok()?;
        let number = target
            .to_str()?
            .strip_prefix("socket:[")?
            .strip_suffix(']')?;
        number.parse().ok()
    };
    let descriptors = fs::read_dir("/proc/self/fd").into_iter().flatten();
    descriptors.flatten().filter_map(inode).collect()
}

/// The sockets of a protocol in both families, each up to the first one that isn't wanted.
fn list(protocol: &str, is_wanted: fn(&Socket) -> bool) -> io::Result<Vec<Socket>> {
    let path = format!("/proc/thread-self/net/{protocol}");
    let mut all = read(&path, is_wanted)?;
    all.extend(read(&format!("{path}6"), is_wanted)?);
    Ok(all)
}

fn read(path: &str, is_wanted: fn(&Socket) -> bool) -> io::Result<Vec<Socket>> {
    let file = match File::open(path) {
        // A kernel without IPv6 lacks its files, and has no such sockets.
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(Vec::new()),
        opened => opened?,
    };
    let lines = BufReader::new(file).lines();
    lines
        .filter_map(|line| line.map(|line| parse(&line)).transpose())
        .take_while(|socket| socket.as_ref().map_or(true, is_wanted))
        .collect()
}

fn parse(line: &str) -> Option<Socket> {
    let mut words = line.split_whitespace().skip(1);
    Some(Socket {
        local: address(words.next()?)?,
        peer: address(words.next()?)?,
        state: u8::from_str_radix(words.next()?, 16).ok()?,
        // After the queues, the timer, the retransmissions, the user and the timeout.
        inode: words.nth(5)?.parse().ok()?,
    })
}

/// Parses an address and port such as `0200F40A:1F90`. Each four bytes of the address are a number
/// in the CPU's byte order.
fn address(text: &str) -> Option<SocketAddr> {
    let (ip, port) = text.split_once(':')?;
    let word = |at: usize| u32::from_str_radix(ip.get(at..at + 8)?, 16).ok();
    let ip = match ip.len() {
        8 => Ipv4Addr::from(word(0)?.to_ne_bytes()).into(),
        32 => {
            let words = [word(0)?, word(8)?, word(16)?, word(24)?].map(u32::to_ne_bytes);
            let bytes: [u8; 16] = words.concat().try_into().ok()?;
            IpAddr::from(Ipv6Addr::from(bytes)).to_canonical()
        }
        _ => return None,
    };
    Some(SocketAddr::new(ip, u16::from_str_radix(port, 16).ok()?))
}

#[cfg(test)]
mod tests {
    use std::net::{TcpListener, TcpStream, UdpSocket};
    use std::os::fd::OwnedFd;
    use std::process::Command;

    use super::*;

    #[test]
    fn listeners_are_told_from_connections() {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let server = listener.local_addr().unwrap();
        let stream = TcpStream::connect(server).unwrap();
        let client = stream.local_addr().unwrap();
        assert!(tcp_listeners().unwrap().into_iter().any(|it| it == server));
        assert!(tcp_listeners().unwrap().into_iter().all(|it| it != client));
        assert!(
            tcp_connections()
                .unwrap()
                .into_iter()
                .any(|it| (it.local, it.peer) == (client, server))
        );
        assert!(
            tcp_connections()
                .unwrap()
                .into_iter()
                .all(|it| it.peer.port() != 0)
        );
    }

    #[test]
    fn udp_sockets_count_if_they_are_unconnected_and_of_another_process() {
        let [open, connected] = [(); 2].map(|()| UdpSocket::bind("127.0.0.1:0").unwrap());
        let addresses = [&open, &connected].map(|it| it.local_addr().unwrap());
        connected.connect(addresses[0]).unwrap();
        let listed = || {
            addresses.map(|own| {
                other_udp_listeners()
                    .unwrap()
                    .into_iter()
                    .any(|it| it == own)
            })
        };
        assert_eq!(listed(), [false, false]);
        let mut other = Command::new("sleep")
            .arg("60")
            .stdin(OwnedFd::from(open))
            .stdout(OwnedFd::from(connected))
            .spawn()
            .unwrap();
        let found = listed();
        other.kill().and_then(|()| other.wait()).unwrap();
        assert_eq!(found, [true, false]);
    }

    #[test]
    #[cfg(target_endian = "little")]
    fn mapped_addresses_are_ipv4() {
        let line = "4: 0000000000000000FFFF00000200F40A:0051 0000000000000000FFFF00000300F40A:9C41 \
                    01 00000000:00000000 00:00000000 00000000     0        0 4711";
        let socket = parse(line).unwrap();
        assert_eq!(socket.local.to_string(), "10.244.0.2:81");
        assert_eq!(socket.peer.to_string(), "10.244.0.3:40001");
        assert_eq!(parse("  sl  local_address rem_address   st"), None);
    }

    #[test]
    fn a_list_that_cant_be_read_is_not_empty() {
        assert_eq!(read("/proc/no-such-list", |_| true).unwrap(), []);
        assert!(read("/proc", |_| true).is_err());
    }
}
