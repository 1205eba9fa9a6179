//! How the hosts read each other's journals without ssh.
//!
//! While a member's server runs, its journal is read with SQL. While that server is stopped, the member's bihactl answers on the
//! control port, with the control channel's certificates. No request changes anything.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::{self, Read, Write};
use std::net::{TcpStream, ToSocketAddrs};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};
use biha_core::{ClusterId, NodeId, bare_host, image};
use biha_io::TlsConfig;
use biha_pgdata::paths;
use rustls::{Connection, StreamOwned};

use super::bundle;
use super::host::Host;
use super::journal::{Address, Attempt, Journal};
use crate::directory_state::upgrade::{JOURNAL_FILE, Stage};
use crate::sql::Login;

pub const POLL_INTERVAL: Duration = Duration::from_millis(25);
/// Each query and each failed connection may appear in a server's log.
const SERVER_POLL_INTERVAL: Duration = Duration::from_millis(100);
const IO_TIMEOUT: Duration = Duration::from_secs(10);
const MAX_CONNECTIONS: usize = 128;
const MAX_JOURNAL_BYTES: u64 = 16 << 20;

/// The answer to a request is a length of eight bytes, followed by the content.
type Request = [u8; 8];
const JOURNAL: &Request = b"journal\n";
const BUNDLE: &Request = b"catalog\n";

trait Stream: Read + Write {}
impl<T: Read + Write> Stream for T {}

fn encrypted(connection: Connection, socket: TcpStream) -> io::Result<Box<dyn Stream>> {
    socket.set_nonblocking(false)?;
    socket.set_nodelay(true)?;
    socket.set_read_timeout(Some(IO_TIMEOUT))?;
    socket.set_write_timeout(Some(IO_TIMEOUT))?;
    Ok(match connection {
        Connection::Client(connection) => Box::new(StreamOwned::new(connection, socket)),
        Connection::Server(connection) => Box::new(StreamOwned::new(connection, socket)),
    })
}

fn request(stream: &mut dyn Stream, what: &Request, limit: u64, output: &mut dyn Write) -> Result<()> {
    stream.write_all(what)?;
    let mut length = [0; 8];
    stream.read_exact(&mut length)?;
    let length = u64::from_be_bytes(length);
    ensure!(
        length <= limit && io::copy(&mut stream.take(length), output)? == length,
        "the answer is invalid"
    );
    Ok(())
}

fn locked<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

/// The node's certificate, after a check that the other members will accept it.
pub fn credentials(host: &Host) -> Result<(ClusterId, TlsConfig)> {
    let [state, authority, certificate] =
        [paths::STATE, paths::CA, paths::CERTIFICATE].map(|name| host.pgdata.join(name));
    let key = paths::find_secret(&host.pgdata, paths::KEY);
    let cluster = image::decode_state(&std::fs::read(state)?)?.cluster;
    let tls = TlsConfig::load(&authority, &certificate, &key)?;
    tls.check_name(cluster, host.id)?;
    tls.check_period()?;
    Ok((cluster, tls))
}

/// The last news of another member.
#[derive(Clone, Debug, Default)]
pub struct Peer {
    pub journal: Option<Journal>,
    /// Its server runs the new version. The members cannot read files there until a leader has restored their privileges.
    is_upgraded: bool,
    pub server_seen: Option<Instant>,
    pub command_seen: Option<Instant>,
}

impl Peer {
    pub fn stage_in(&self, attempt: Attempt) -> Option<Stage> {
        if self.is_upgraded { Some(Stage::Installed) } else { self.journal.as_ref()?.stage_in(attempt) }
    }
}

struct Shared {
    cluster: ClusterId,
    tls: TlsConfig,
    login: Login,
    new_version: u32,
    members: BTreeMap<NodeId, Address>,
    bundle: PathBuf,
    journal: Mutex<Vec<u8>>,
    peers: Mutex<BTreeMap<NodeId, Peer>>,
    is_serving: AtomicBool,
    is_watching: AtomicBool,
}

pub struct Peers {
    shared: Arc<Shared>,
    control_port: u16,
    listener: Option<JoinHandle<()>>,
}

impl Peers {
    /// Starts a thread for each other member, so that a lost host does not delay the news of the rest.
    pub fn watch(journal: &Journal) -> Result<Peers> {
        let (host, mut members) = (&journal.host, journal.members.clone());
        let (_, _, control_port) = members.remove(&host.id).context("this node is not a member")?;
        let (cluster, tls) = credentials(host)?;
        let login = host.node_files()?.login(Vec::new());
        let shared = Arc::new(Shared {
            cluster,
            tls,
            login,
            new_version: host.new.version,
            bundle: host.work(bundle::FILE),
            journal: Mutex::new(serde_json::to_vec(journal)?),
            peers: Mutex::new(members.keys().map(|id| (*id, Peer::default())).collect()),
            members,
            is_serving: AtomicBool::new(false),
            is_watching: AtomicBool::new(true),
        });
        for id in shared.members.keys().copied() {
            let shared = Arc::clone(&shared);
            thread::Builder::new().spawn(move || shared.watch(id))?;
        }
        Ok(Peers { shared, control_port, listener: None })
    }

    pub fn all(&self) -> BTreeMap<NodeId, Peer> {
        locked(&self.shared.peers).clone()
    }

    pub fn get(&self, id: NodeId) -> Peer {
        locked(&self.shared.peers).get(&id).cloned().unwrap_or_default()
    }

    /// The journal must be durable already.
    pub fn publish(&self, journal: &Journal) -> Result<()> {
        *locked(&self.shared.journal) = serde_json::to_vec(journal)?;
        Ok(())
    }

    /// Answers on the control port as soon as the server has released that port.
    pub fn serve(&mut self) -> Result<()> {
        if !self.shared.is_serving.swap(true, Ordering::SeqCst) {
            let (shared, port) = (Arc::clone(&self.shared), self.control_port);
            self.listener = Some(thread::Builder::new().spawn(move || shared.listen(port))?);
        }
        Ok(())
    }

    /// Releases the control port. Open connections are still answered.
    pub fn release_port(&mut self) {
        self.shared.is_serving.store(false, Ordering::SeqCst);
        self.listener.take().map(JoinHandle::join);
    }

    pub fn stop_watching(&self) {
        self.shared.is_watching.store(false, Ordering::SeqCst);
    }

    pub fn fetch_bundle(&self, leader: NodeId, bytes: u64, file: &Path) -> Result<()> {
        request(&mut *self.shared.connect(leader)?, BUNDLE, bytes, &mut File::create(file)?)
    }
}

impl Shared {
    fn note(&self, id: NodeId, change: impl FnOnce(&mut Peer)) {
        change(locked(&self.peers).entry(id).or_default());
    }

    fn watch(&self, id: NodeId) {
        while self.is_watching.load(Ordering::SeqCst) {
            // An absent member is normal here. The waits report a member that remains absent.
            let _ = self.watch_server(id).or_else(|_| self.watch_command(id));
            thread::sleep(SERVER_POLL_INTERVAL);
        }
    }

    fn watch_server(&self, id: NodeId) -> Result<()> {
        let (host, port, _) = &self.members[&id];
        let mut client =
            self.login.at(bare_host(host), *port).connect_within(IO_TIMEOUT)?.give_up_after(IO_TIMEOUT);
        let query =
            "SELECT current_setting('server_version_num')::int / 10000 WHERE current_setting('biha.id') = $1";
        let is_upgraded =
            client.query_one(query, &[&id.to_string()])?.get::<_, i32>(0).unsigned_abs() == self.new_version;
        while self.is_watching.load(Ordering::SeqCst) {
            let bytes: Option<Vec<u8>> = match is_upgraded {
                true => client.batch_execute("").map(|()| None)?,
                false => {
                    let query = format!("SELECT pg_read_binary_file($1, 0, {MAX_JOURNAL_BYTES}, true)");
                    client.query_one(&query, &[&JOURNAL_FILE])?.get(0)
                }
            };
            let journal = bytes.and_then(|bytes| serde_json::from_slice(&bytes).ok());
            self.note(id, |peer| {
                *peer = Peer { journal, is_upgraded, server_seen: Some(Instant::now()), ..*peer }
            });
            thread::sleep(SERVER_POLL_INTERVAL);
        }
        Ok(())
    }

    fn watch_command(&self, id: NodeId) -> Result<()> {
        let mut stream = self.connect(id)?;
        while self.is_watching.load(Ordering::SeqCst) {
            let mut bytes = Vec::new();
            request(&mut *stream, JOURNAL, MAX_JOURNAL_BYTES, &mut bytes)?;
            let journal = Some(serde_json::from_slice(&bytes)?);
            self.note(id, |peer| {
                *peer = Peer { journal, is_upgraded: false, command_seen: Some(Instant::now()), ..*peer }
            });
            thread::sleep(POLL_INTERVAL);
        }
        Ok(())
    }

    fn connect(&self, id: NodeId) -> Result<Box<dyn Stream>> {
        let (host, _, port) = self.members.get(&id).context("no such member")?;
        let mut addresses = (bare_host(host), *port).to_socket_addrs()?;
        let socket = addresses.find_map(|address| TcpStream::connect_timeout(&address, IO_TIMEOUT).ok());
        let socket = socket.with_context(|| format!("could not connect to {host}:{port}"))?;
        Ok(encrypted(self.tls.connect(self.cluster, id)?, socket)?)
    }

    fn listen(self: Arc<Self>, port: u16) {
        let (mut listener, connections) = (None, Arc::new(()));
        while self.is_serving.load(Ordering::SeqCst) {
            listener = listener.or_else(|| biha_io::listen_on_all_addresses(port).ok());
            let Some(Ok((socket, _))) = listener.as_ref().map(|listener| listener.accept()) else {
                thread::sleep(POLL_INTERVAL);
                continue;
            };
            if Arc::strong_count(&connections) <= MAX_CONNECTIONS {
                let (shared, counted) = (Arc::clone(&self), Arc::clone(&connections));
                // After a failure the other host connects again.
                let _ = thread::Builder::new().spawn(move || (shared.answer(socket), counted));
            }
        }
    }

    fn answer(&self, socket: TcpStream) -> Result<()> {
        let mut stream = encrypted(self.tls.accept()?, socket)?;
        loop {
            let mut what = Request::default();
            stream.read_exact(&mut what)?;
            match &what {
                JOURNAL => {
                    let journal = locked(&self.journal).clone();
                    stream
                        .write_all(&[&(journal.len() as u64).to_be_bytes(), journal.as_slice()].concat())?;
                }
                BUNDLE => {
                    let mut file = File::open(&self.bundle)?;
                    stream.write_all(&file.metadata()?.len().to_be_bytes())?;
                    io::copy(&mut file, &mut stream)?;
                }
                _ => bail!("a running member's controller has connected"),
            }
            stream.flush()?;
        }
    }
}
