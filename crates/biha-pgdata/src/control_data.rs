//! The output of pg_controldata.

use std::str::FromStr;

use biha_core::Timeline;
use biha_core::wal::{RecoveryStart, SegmentSize};

/// The output of pg_controldata in the locale C.
#[derive(Clone, Debug)]
pub struct ControlData(String);

/// Why [`ControlData`] has no usable value.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum ControlDataError {
    /// The field of this name is missing, or its value is not of the requested type.
    #[error("pg_controldata does not show \"{0}\"")]
    Missing(String),
    /// PostgreSQL does not allow that size.
    #[error("invalid WAL segment size")]
    SegmentSize,
}

impl From<String> for ControlData {
    fn from(output: String) -> Self {
        ControlData(output)
    }
}

impl ControlData {
    /// The value of the field with this label.
    pub fn value<T: FromStr>(&self, name: &str) -> Result<T, ControlDataError> {
        let text = self.0.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(':'));
        text.and_then(|text| text.trim().parse().ok())
            .ok_or_else(|| ControlDataError::Missing(name.to_owned()))
    }

    /// The size of a WAL segment.
    pub fn segment_size(&self) -> Result<SegmentSize, ControlDataError> {
        SegmentSize::new(self.value("Bytes per WAL segment")?).ok_or(ControlDataError::SegmentSize)
    }

    /// The newest timeline whose WAL was replayed or written.
    pub fn timeline(&self) -> Result<Timeline, ControlDataError> {
        let of_checkpoint: Timeline = self.value("Latest checkpoint's TimeLineID")?;
        Ok(of_checkpoint.max(self.value("Min recovery ending loc's timeline")?))
    }

    /// Where the recovery of a directory without a `backup_label` begins.
    pub fn recovery_start(&self) -> Option<RecoveryStart> {
        RecoveryStart::of_control(&self.0)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_field_is_found_by_its_whole_label() {
        let control = ControlData::from(
            "Latest checkpoint's TimeLineID:       2\nMin recovery ending loc's timeline:   3\n\
             Time of latest checkpoint:            Fri Jan  1 10:20:30 2027\nBytes per WAL segment:                1000\n"
                .to_owned(),
        );
        assert_eq!(control.timeline(), Ok(3));
        assert_eq!(control.value("Time of latest checkpoint"), Ok("Fri Jan  1 10:20:30 2027".to_owned()));
        assert_eq!(control.segment_size(), Err(ControlDataError::SegmentSize));
        for name in ["Bytes per WAL", "Time of latest checkpoint"] {
            assert_eq!(control.value::<u32>(name), Err(ControlDataError::Missing(name.to_owned())));
        }
    }
}
