//! Carries out the core's outputs, in their order.

use std::sync::atomic::Ordering;

use biha_core::{ClusterConfig, Diagnostic, Envelope, Message, NodeId, Order, Output, failure};
use pgrx::{PgLogLevel, PgSqlErrorCode, warning};

use super::Controller;
use crate::files::referee;
use crate::pg::report::ToPostgres;
use crate::settings::log_level::{CHANNEL, CONTROLLER};
use crate::{board, lifecycle};

impl Controller {
    /// Carries out each output before the next one. Nothing that follows a write is done before the write is on disk:
    /// the core relies on it, for a vote that is sent before it is durable could be given twice.
    pub(super) fn carry_out(&mut self, outputs: Vec<Output>) {
        board::gate().leads_until.store(self.node.leads_until(), Ordering::SeqCst);
        if let Some(is_doubtful) = self.node.has_doubtful_rows() {
            board::gate().has_doubtful_rows.store(is_doubtful, Ordering::SeqCst);
        }
        for output in outputs {
            match output {
                Output::Persist(hard) => expect_written(self.files.write_state(&hard)),
                Output::PersistConfig(config) => {
                    expect_written(self.files.write_config(&config));
                    expect_same_mode(&config);
                }
                Output::PersistStop(known) => {
                    if let Err(error) = self.files.write_stop(self.node.hard(), &known) {
                        warning!("could not record the leader's WAL position for the next start: {error}");
                    }
                }
                Output::Send(envelope) => {
                    self.send(&envelope);
                    self.tell_leader_wal(&envelope);
                    // A leader sends a heartbeat before it is promoted, and sends each new configuration in the step that makes it.
                    if let Some(rule) = self.node.consumer_rule() {
                        board::set_consumer_rule(&rule);
                    }
                }
                Output::Gate(until) => board::gate().open_until.store(until, Ordering::SeqCst),
                Output::CommitRule(rule) => {
                    board::set_commit_rule(&rule);
                    self.commit_rule = *rule;
                }
                Output::Order(id, order) => {
                    match order {
                        Order::PrepareHandover { .. } => board::hold().set_current(Some(id)),
                        // The agent needs this leader's history.
                        Order::Follow { .. } | Order::Restart { rewind: Some(_), .. } => self.publish(),
                        _ => {}
                    }
                    board::orders::give(id, &order);
                }
                Output::Reply(request, result) => {
                    // A caller who has raised the durability must see the new verdict.
                    if self.published.impairment.is_some() {
                        self.publish();
                    }
                    board::mailbox::answer(request, &result);
                }
                Output::Event(event) => self.record_event(event),
                Output::PeerEvent(record) => self.append_to_history(*record),
                Output::Dial { members, trials } => self.dial(members, &trials),
                Output::Log(text) => CHANNEL.log(&format!("biha: {text}")),
                Output::Warning { text, hint } => warn(text, hint),
                Output::WalLost { end, text } => {
                    warn_of_lost_wal(text);
                    if lifecycle::crashed_timeline().is_some() {
                        expect_written(lifecycle::require_full_verification(end.lsn));
                    }
                }
            }
        }
    }

    /// Sends a message. If it is lost no harm is done: the core repeats what matters.
    pub(super) fn send(&mut self, envelope: &Envelope) {
        self.observer.sent(envelope);
        log_message("to", envelope.to, &envelope.message);
        if let Err(error) = self.network.send(envelope.to, envelope) {
            warning!("could not send a message to node {}: {error}", envelope.to);
        }
    }
}

/// Logs a message as a detail. Those that nodes send each other all the time are left out.
pub(super) fn log_message(direction: &str, node: NodeId, message: &Message) {
    let is_frequent = matches!(
        message,
        Message::Heartbeat(_)
            | Message::HeartbeatAck(_)
            | Message::Event(_)
            | Message::LeaderWal(_)
            | Message::Secrets(_)
            | Message::Health(_)
    );
    if !is_frequent {
        CONTROLLER.detail(|| format!("biha: {direction} node {node}: {message:?}"));
    }
}

/// Tells the operator of something in this node's configuration files that needs attention.
fn warn(text: String, hint: String) {
    Diagnostic::new(text).hint(hint).report(PgLogLevel::WARNING, PgSqlErrorCode::ERRCODE_CONFIG_FILE_ERROR);
}

fn warn_of_lost_wal(text: String) {
    Diagnostic::new(text).detail("A WAL file is corrupt, truncated or missing. The node receives the WAL again if the leader has it.").hint("Check this node's storage. biha.missing_wal() shows whether the cluster lacks acknowledged commits.").report(PgLogLevel::WARNING, PgSqlErrorCode::ERRCODE_DATA_CORRUPTED);
}

/// Restarts the server if a state file could not be written. After a failed write nobody knows what the file holds, so
/// the core must not continue: the next controller reads what is there.
fn expect_written(written: std::io::Result<()>) {
    if let Err(error) = written {
        failure!("could not write biha's state: {error}").detail("The server restarts, read-only, and takes part in the cluster again once the file can be written.").report(PgLogLevel::PANIC, PgSqlErrorCode::ERRCODE_IO_ERROR);
    }
}

/// Ends the controller if this node's number has been given to a node of another kind. The next controller finds that
/// configuration on disk, and takes no part in the cluster.
fn expect_same_mode(config: &ClusterConfig) {
    if let Err(why) = referee::check_mode(config) {
        failure!("biha cannot take part in the cluster: {why}")
            .detail(
                "This node's number was assigned to another node. Recreate this node with a unique number.",
            )
            .report(PgLogLevel::FATAL, PgSqlErrorCode::ERRCODE_CONFIG_FILE_ERROR);
    }
}
