//! Steps that need the leader of the cluster that a node joins.

use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail};
use biha_core::{NodeId, Standing, Use, image};
use tokio_postgres::error::SqlState;

use super::{Leader, Work};
use crate::hint::bihactl;
use crate::host::tools::{Failed, Show};
use crate::outcome::{Advice, refused};
use crate::plan::{CopyOf, Follower, NodeSpec};
use crate::sql::{Client, SqlError, describe, find_leader, is_loss, mode_name};
use crate::{interrupt, ui};

/// How long the leader has to make a slot.
const SLOT_TIMEOUT: Duration = Duration::from_secs(3);
/// How long a follower that is to be copied has to replay a little WAL.
const REPLAY_TIMEOUT: Duration = Duration::from_secs(10);
/// How long the leader has to show a change that it has confirmed.
const VIEW_TIMEOUT: Duration = Duration::from_secs(10);
const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// How long to search for a leader after the connection to it was lost, because there may be a failover.
const NO_LEADER_TIMEOUT: Duration = Duration::from_secs(60);

impl Leader {
    /// Runs a request on the leader. The connection may have been idle for hours, so that a firewall forgot it or the
    /// server closed it. Then a new one is made to the node that leads by now, and the request is run again.
    pub fn run<T>(&self, request: impl Fn(&mut Client) -> Result<T, SqlError>) -> Result<T> {
        self.run_within(NO_LEADER_TIMEOUT, request)
    }

    /// Like [`Leader::run`], with another timeout for finding a leader.
    fn run_within<T>(
        &self,
        timeout: Duration,
        request: impl Fn(&mut Client) -> Result<T, SqlError>,
    ) -> Result<T> {
        let mut client = self.client.borrow_mut();
        let start = Instant::now();
        loop {
            if client.is_closed() {
                *client = self.reconnect(timeout)?;
            }
            match request(&mut client) {
                Ok(answer) => return Ok(answer),
                Err(e) if is_loss(&e) && start.elapsed() < timeout => *client = self.reconnect(timeout)?,
                Err(SqlError::Interrupted) => bail!("interrupted"),
                Err(e) => return Err(refused(describe(&e))),
            }
        }
    }

    fn reconnect(&self, timeout: Duration) -> Result<Client> {
        ui::say("the connection to the leader has ended: reconnecting");
        let start = Instant::now();
        loop {
            let why = match find_leader(&self.login) {
                Ok(Some((client, _))) => return Ok(client),
                Ok(None) => refused("the cluster has no leader now"),
                Err(e) => e,
            };
            interrupt::check()?;
            if start.elapsed() > timeout {
                return Err(why);
            }
            interrupt::pause(Duration::from_millis(500))?;
        }
    }

    /// Adds a node to the cluster's configuration. Can be repeated.
    pub fn add_node(&self, node: &NodeSpec) -> Result<()> {
        let (id, port, biha_port) =
            (i32::try_from(node.id.0)?, i32::from(node.port), i32::from(node.biha_port));
        let mode = mode_name(node.mode);
        self.run(|client| {
            let query = "SELECT biha.add_node($1, $2, $3, $4, $5)";
            client.execute(query, &[&id, &node.host, &port, &biha_port, &mode])
        })
        .map(drop)
    }

    /// Removes a node from the cluster's configuration, if it is there.
    pub fn remove_node(&self, id: NodeId) -> Result<()> {
        if self.has_node(id)? {
            let id = i32::try_from(id.0)?;
            self.run(|client| client.execute("SELECT biha.remove_node($1)", &[&id]))?;
        }
        Ok(())
    }

    /// [`Leader::remove_node`], and waits until the leader shows the change: `biha.config()` is updated a moment after the
    /// command has returned.
    pub fn remove_node_and_wait(&self, id: NodeId) -> Result<()> {
        self.remove_node(id)?;
        let start = Instant::now();
        while self.has_node(id)? {
            if start.elapsed() > VIEW_TIMEOUT {
                return Err(refused(format!("the leader still names node {id}, which was removed")));
            }
            interrupt::pause(POLL_INTERVAL)?;
        }
        Ok(())
    }

    fn has_node(&self, id: NodeId) -> Result<bool> {
        let id = i32::try_from(id.0)?;
        self.run(|client| Ok(client.query_opt("SELECT FROM biha.config() WHERE id = $1", &[&id])?.is_some()))
    }
}

impl Work {
    fn leader(&self) -> Result<Leader> {
        self.leader.clone().context("no connection to the leader")
    }

    fn slot(&self) -> String {
        self.node.id.server_name()
    }

    pub(super) fn add_member(&mut self) -> Result<()> {
        let leader = self.leader()?;
        let (mode, NodeSpec { id, host, port, biha_port, .. }) =
            (mode_name(self.node.mode), self.node.clone());
        let number = i32::try_from(id.0)?;
        let known = leader.run(|client| {
            client.query_opt(
                "SELECT host::text, port::int, biha_port::int, mode::text FROM biha.config() WHERE id = $1",
                &[&number],
            )
        })?;
        if let Some(known) = known {
            let same =
                (known.get(0), known.get(1), known.get(2)) == (host, i32::from(port), i32::from(biha_port));
            if same && known.get::<_, &str>(3) == mode {
                ui::say(&format!("node {id} is a member already, from an earlier run"));
                return self.set_priority(&leader);
            }
            leader.remove_node_and_wait(id)?;
        }
        // This is remembered before the node is added, because a call that gets no answer may still take effect.
        let entered = leader.clone();
        self.undo.push(format!("remove node {id} from the cluster"), move || entered.remove_node(id));
        leader.add_node(&self.node)?;
        self.set_priority(&leader)
    }

    fn set_priority(&self, leader: &Leader) -> Result<()> {
        let Some(priority) = self.node.priority else { return Ok(()) };
        let id = i32::try_from(self.node.id.0)?;
        leader.run(|client| client.execute("SELECT biha.set_priority($1, $2)", &[&id, &priority])).map(drop)
    }

    /// The cluster makes the slot of a new member automatically, within moments. Otherwise the slot is created here.
    pub(super) fn create_slot(&mut self) -> Result<()> {
        let leader = self.leader()?;
        let slot = self.slot();
        let start = Instant::now();
        // A slot that an earlier entry of this number has left may be dropped at any moment, so the slot counts only
        // when it is seen twice.
        let mut seen = 0;
        while start.elapsed() < SLOT_TIMEOUT {
            let query = "SELECT FROM pg_replication_slots WHERE slot_name = $1";
            seen =
                if leader.run(|client| client.query_opt(query, &[&slot]))?.is_some() { seen + 1 } else { 0 };
            if seen > 1 {
                return Ok(());
            }
            interrupt::pause(POLL_INTERVAL)?;
        }
        leader.run(|client| {
            match client.execute("SELECT pg_create_physical_replication_slot($1, true)", &[&slot]) {
                Err(e) if e.code() == Some(&SqlState::DUPLICATE_OBJECT) => Ok(()),
                other => other.map(drop),
            }
        })
    }

    pub(super) fn base_backup(&mut self, copy: &CopyOf) -> Result<()> {
        self.will_fill_directory();
        let source = self.copy_member(copy)?;
        // A copy can take hours, in which a comparison may have found a difference.
        self.check_source(source)
    }

    /// Fails if this member is in doubt. Its copy would be trusted, and could outvote the intact node.
    fn check_source(&self, id: i32) -> Result<()> {
        let query = "SELECT coalesce(nullif(current_setting('biha.data_standings', true), '')::json ->> $1::int::text, 'trusted')";
        let standing = Standing::named(self.leader()?.run(|client| client.query_one(query, &[&id]))?.get(0));
        if standing.allows_leader(Use::SupplyCopy) {
            return Ok(());
        }
        Err(refused(format!(
            "node {id} must not be copied: {}",
            standing.describe(NodeId(id.cast_unsigned()))
        ))
        .hint(format!(
            "Follow the remedy that \"{}\" gives on a member's host, \
             and repeat the command.",
            bihactl("status").elsewhere()
        )))
    }

    /// Returns the member that was copied.
    fn copy_member(&self, copy: &CopyOf) -> Result<i32> {
        let copy_leader = || {
            self.check_source(copy.leader_id)?;
            self.pg_basebackup(&copy.leader).map(|()| copy.leader_id)
        };
        let Some(follower) = &copy.follower else { return copy_leader() };
        let copied = self.await_follower(follower).and_then(|()| self.pg_basebackup(&follower.args));
        let Err(error) = copied else { return Ok(follower.id) };
        // After an error pg_basebackup removes what it has made, but not if it was killed.
        let killed = error.downcast_ref::<Failed>().is_some_and(|failed| failed.code().is_none());
        if follower.named || killed || interrupt::requested() {
            return Err(error);
        }
        ui::say(&format!("copying the leader, because node {} could not be copied: {error:#}", follower.id));
        copy_leader()
    }

    fn pg_basebackup(&self, args: &[String]) -> Result<()> {
        let mut command = self.server.tools.command("pg_basebackup");
        // The password is passed in the environment, which only the owner can read. A file with it would stay if
        // bihactl were killed.
        command
            .args(args)
            .args(["--label", biha_health::upgrade_tasks::COPY_LABEL])
            .env("PGPASSWORD", &self.secrets.password)
            // The libpq of version 15 ignores this variable, and would refuse the connection option.
            .env("PGREQUIREAUTH", "!password,!md5");
        self.fill_directory(&mut command, Show::All)
    }

    /// Waits until the follower has replayed what the leader had written when that made the new node's slot.
    /// The leader keeps the WAL only from there on, so an older copy could not follow it.
    fn await_follower(&self, follower: &Follower) -> Result<()> {
        let end =
            self.leader()?.run(|client| client.query_one("SELECT pg_current_wal_flush_lsn()::text", &[]))?;
        let end: String = end.get(0);
        let login = self.leader()?.login.at(&follower.host, follower.port);
        let mut client = login.connect_within(REPLAY_TIMEOUT)?;
        client.set_timeout(REPLAY_TIMEOUT)?;
        let query = "SELECT pg_last_wal_replay_lsn() >= $1::text::pg_lsn WHERE pg_is_in_recovery()";
        let start = Instant::now();
        loop {
            let row = client.query_opt(query, &[&end]).map_err(|e| refused(describe(&e)))?;
            let row = row.context("it does not follow any more")?;
            match row.get(0) {
                Some(true) => return Ok(()),
                _ if start.elapsed() < REPLAY_TIMEOUT => interrupt::pause(POLL_INTERVAL)?,
                _ => bail!("it has not replayed the WAL up to {end}"),
            }
        }
    }

    /// The cluster's configuration as the leader has it on disk; it must name this node.
    pub(super) fn fetch_config(&mut self) -> Result<Vec<u8>> {
        let leader = self.leader()?;
        // By now the leader was copied, perhaps for hours. That is not thrown away because a failover takes long.
        let bytes: Vec<u8> = leader
            .run_within(Duration::MAX, |client| {
                client.query_one("SELECT pg_read_binary_file('pg_biha/biha.conf')", &[])
            })?
            .get(0);
        let config = image::decode_config(&bytes).context("the leader's pg_biha/biha.conf cannot be used")?;
        if !config.members.contains_key(&self.node.id) {
            bail!("the leader's configuration does not name node {}", self.node.id);
        }
        Ok(bytes)
    }
}
