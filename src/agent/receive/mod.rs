//! How a node receives WAL: from which member, the proof that it receives none before it votes, and what it does when the stream or
//! the replay stalls.

mod abandoned_target;
pub mod archived_wal;
mod copied_wal;
pub mod final_replay;
mod force;
mod held_back;
mod hung_replay;
mod incomplete_record;
pub mod raised_settings;
pub mod receiver;
pub mod referee_wal;
mod restore_command;
mod server_settings;
mod stream;
mod stream_repair;
mod unverified_stream;
mod wal_repair;

use self::held_back::HeldBack;
use self::hung_replay::HungReplay;
use self::raised_settings::RaisedSettings;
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
    raised_settings: RaisedSettings,
    stream_repair: StreamRepair,
    unverified_stream: UnverifiedStream,
}

impl Receiving {
    pub fn new() -> Self {
        Receiving {
            receiver: Receiver::new(),
            hung_replay: HungReplay::default(),
            held_back: HeldBack::default(),
            raised_settings: RaisedSettings::default(),
            stream_repair: StreamRepair::default(),
            unverified_stream: UnverifiedStream::default(),
        }
    }

    /// To be called once a second.
    pub fn maintain(&mut self, status: &Status) {
        self.held_back.report();
        self.stream_repair.maintain(status);
        self.receiver.maintain(status);
        self.unverified_stream.maintain(status.config.settings.encryption);
        if let Err(text) = abandoned_target::restart_if_needed(status) {
            AGENT.detail(|| format!("could not leave an abandoned target timeline: {text}"));
        }
        self.raised_settings.maintain(status);
    }
}
