//! How a node receives WAL: from which member, the proof that it receives none before it votes, and what it does when the stream or
//! the replay stalls.

mod abandoned_target;
mod copied_wal;
pub mod final_replay;
mod held_back;
mod hung_replay;
mod incomplete_record;
pub mod raised_settings;
pub mod receiver;
pub mod referee_wal;
mod restore_command;
mod server_settings;
mod startup_process;
mod stream;
mod stream_repair;
mod unverified_stream;
mod wal_repair;
mod wal_source;

use self::held_back::HeldBack;
use self::hung_replay::HungReplay;
use self::receiver::Receiver;
use self::stream_repair::StreamRepair;
use self::unverified_stream::UnverifiedStream;
use crate::board::Status;
use crate::settings::log_level::AGENT;

/// The stream and the replay of a data node. A referee has [`referee_wal::RefereeWal`] instead.
pub struct Receiving {
    /// Carries out the orders that concern the stream.
    pub receiver: Receiver,
    pub hung_replay: HungReplay,
    held_back: HeldBack,
    stream_repair: StreamRepair,
    unverified_stream: UnverifiedStream,
}

impl Receiving {
    pub fn new() -> Self {
        Receiving {
            receiver: Receiver::new(),
            hung_replay: HungReplay::default(),
            held_back: HeldBack::default(),
            stream_repair: StreamRepair::default(),
            unverified_stream: UnverifiedStream::default(),
        }
    }

    /// To be called once a second, and as soon as [`Receiver::next_due`] says.
    pub fn maintain(&mut self, status: &Status) {
        self.held_back.report();
        self.stream_repair.maintain(status);
        self.receiver.maintain(status);
        self.unverified_stream.maintain(status.config.settings.encryption);
        if let Err(text) = abandoned_target::restart_if_needed(status) {
            AGENT.detail(|| format!("could not leave an abandoned target timeline: {text}"));
        }
        raised_settings::restart_if_too_low(Some(status));
    }
}
