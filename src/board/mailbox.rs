//! Commands that sessions give the controller (`biha.set_leader` and the like), and its answers.

use std::sync::atomic::Ordering::SeqCst;

use biha_core::{Command, CommandError, CommandResult, RequestId};
use pgrx::{PGRXSharedMemory, PgLwLock, pg_shmem_init};

use super::latches;
use super::shared::Encoded;
use crate::pg::process;
use crate::pg::processes::postmaster;

/// Commands that may wait at the same time.
pub const SLOTS: usize = 16;

#[repr(u32)]
#[derive(Clone, Copy, PartialEq, Eq, Default)]
enum SlotState {
    #[default]
    Free,
    /// The command waits for the controller.
    Submitted,
    /// The controller is carrying it out.
    Taken,
    /// The answer waits for the session.
    Answered,
}

#[repr(C)]
#[derive(Clone, Copy, Default)]
struct Slot {
    request: RequestId,
    state: SlotState,
    session_latch: usize,
    session_pid: i32,
    command: Encoded<Command, 768>,
    result: Encoded<CommandResult, 1024>,
}

impl Slot {
    /// A session that was terminated leaves its command behind: its slot is free again once the session has ended.
    fn is_free(&self) -> bool {
        self.state == SlotState::Free || process::latch_owner(self.session_latch) != self.session_pid
    }
}

#[repr(C)]
#[derive(Clone, Copy, Default)]
struct Mailbox {
    last_request: RequestId,
    slots: [Slot; SLOTS],
}

// SAFETY: there are only plain bytes. The latch's address is one of shared memory, the same in every process.
unsafe impl PGRXSharedMemory for Mailbox {}

// SAFETY: no other library uses this name.
static MAILBOX: PgLwLock<Mailbox> = unsafe { PgLwLock::new(c"biha mailbox") };

pub(super) fn register() {
    pg_shmem_init!(MAILBOX);
}

/// Submits a command and wakes the controller; `None` if the mailbox is full. Called by a session.
pub fn submit(command: &Command) -> Option<RequestId> {
    let encoded = Encoded::new(command);
    encoded.decode()?;
    let latch = process::my_latch();
    let request = {
        let mut mailbox = MAILBOX.exclusive();
        let request = mailbox.last_request + 1;
        let slot = mailbox.slots.iter_mut().find(|slot| slot.is_free())?;
        *slot = Slot {
            request,
            state: SlotState::Submitted,
            session_latch: latch,
            session_pid: postmaster::my_pid(),
            command: encoded,
            ..Slot::default()
        };
        mailbox.last_request = request;
        request
    };
    latches().wake_controller();
    Some(request)
}

/// The next command that waits. Called by the controller.
pub fn take_command() -> Option<(RequestId, Command)> {
    let (request, encoded) = {
        let mut mailbox = MAILBOX.exclusive();
        let slot = mailbox.slots.iter_mut().find(|slot| slot.state == SlotState::Submitted)?;
        slot.state = SlotState::Taken;
        (slot.request, slot.command)
    };
    encoded.decode().map(|command| (request, command))
}

/// Answers a command and wakes the session that waits for the answer. Called by the controller.
pub fn answer(request: RequestId, result: &CommandResult) {
    let encoded = Encoded::new(result);
    let latch = {
        let mut mailbox = MAILBOX.exclusive();
        let Some(slot) =
            mailbox.slots.iter_mut().find(|slot| slot.request == request && slot.state == SlotState::Taken)
        else {
            return;
        };
        slot.state = SlotState::Answered;
        slot.result = encoded;
        slot.session_latch
    };
    latches().answered_pid.store(process::latch_owner(latch), SeqCst);
    latches().answered_session.store(latch, SeqCst);
    process::set_latch(latch);
}

/// The answer to a command, once it is there; frees the slot. Called by the session that submitted the command. An
/// answer that did not fit into shared memory is reported as an error.
pub fn take_answer(request: RequestId) -> Option<CommandResult> {
    let encoded = {
        let mut mailbox = MAILBOX.exclusive();
        let slot = mailbox
            .slots
            .iter_mut()
            .find(|slot| slot.request == request && slot.state == SlotState::Answered)?;
        slot.state = SlotState::Free;
        slot.result
    };
    let too_long = || {
        let text = "the controller's answer was too long to be passed on; see the server log";
        Err(CommandError::Failed(text.to_owned()))
    };
    Some(encoded.decode().unwrap_or_else(too_long))
}

/// Stops waiting for an answer; frees the slot. Called by the session that submitted the command. Returns true if the controller has
/// not taken the command, which is then never carried out.
pub fn withdraw(request: RequestId) -> bool {
    let mut mailbox = MAILBOX.exclusive();
    let waiting = |slot: &&mut Slot| slot.request == request && slot.state != SlotState::Free;
    let slot = mailbox.slots.iter_mut().find(waiting);
    slot.is_some_and(|slot| std::mem::replace(&mut slot.state, SlotState::Free) == SlotState::Submitted)
}
