//! nginx as a peer: it also tries another task when one refuses a connection.

use std::net::{SocketAddr, TcpStream};
use std::time::Duration;

use anyhow::Result;
use overlay_lab::{Background, Losses, Ns, Requests, Target, wait_until};

const ADDRESS: ([u8; 4], u16) = ([127, 0, 0, 1], 8000);
/// With a variable, nginx looks the name up again after a second, and tries all of its addresses.
const CONFIG: &str = "daemon off; master_process off; pid nginx.pid; error_log stderr crit;
events {}
http {
    access_log off; resolver 127.0.0.11 valid=1s ipv6=off;
    client_body_temp_path .; proxy_temp_path .; fastcgi_temp_path .; uwsgi_temp_path .; scgi_temp_path .;
    server {
        listen 127.0.0.1:8000;
        location / {
            set $tasks tasks.web;
            proxy_pass http://$tasks;
            proxy_connect_timeout 1s;
            proxy_next_upstream error timeout;
        }
    }
}";

/// nginx in front of the tasks of `web`, and a client of it.
pub struct Proxy {
    requests: Requests,
    _nginx: Background,
    _dir: tempfile::TempDir,
}

impl Proxy {
    /// Starts both in the namespace of one of Docker's containers. A request has `timeout` for its response.
    pub fn start(ns: &Ns, timeout: Duration) -> Result<Proxy> {
        let (dir, address) = (tempfile::tempdir()?, SocketAddr::from(ADDRESS));
        std::fs::write(dir.path().join("nginx.conf"), CONFIG)?;
        let prefix = dir.path().display();
        let nginx = ns.start(&format!("nginx -e stderr -c nginx.conf -p {prefix}"))?;
        wait_until("nginx listens", Duration::from_secs(10), || {
            ns.within(|| Ok(TcpStream::connect(address)?)).is_ok()
        })?;
        Ok(Proxy {
            requests: Requests::start(ns, Target::Address(address), timeout)?,
            _nginx: nginx,
            _dir: dir,
        })
    }

    /// Stops both.
    pub fn finish(self) -> Result<Losses> {
        self.requests.finish()
    }
}
