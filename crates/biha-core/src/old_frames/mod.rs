//! Versions 1 to 4 of the frames, which biha 0.7.0 needs during a rolling upgrade. Only [`crate::wire`] uses this module, and nothing that
//! is stored has these formats. It can be deleted when the oldest supported peer reads version 5.

mod frozen;
mod numbered;
mod positional;

use self::numbered::EnvelopeV4;
use self::positional::{EnvelopeV1, EnvelopeV2, EnvelopeV3};
use crate::formats::codec::{WireError, pack, unpack};
use crate::{Envelope, Message};

/// The version in which [`encode`] writes.
pub(crate) const VERSION: u16 = 4;
/// When biha 0.7.0 receives this, it sends the events again that it has withheld while it did not know the sender's revision.
pub(crate) const EVENT_REQUEST: Message = Message::Reads(3);

pub(crate) fn encode(envelope: &Envelope) -> Result<Vec<u8>, WireError> {
    pack(&EnvelopeV4::try_from(envelope)?)
}

/// biha 0.7.0 sends each message in the lowest version that can represent it.
pub(crate) fn decode(version: u16, body: &[u8]) -> Result<Envelope, WireError> {
    match version {
        1 => unpack::<EnvelopeV1>(body).map(Envelope::from),
        2 => unpack::<EnvelopeV2>(body).map(Envelope::from),
        3 => unpack::<EnvelopeV3>(body).map(Envelope::from),
        _ => unpack::<EnvelopeV4>(body)?.try_into(),
    }
}
