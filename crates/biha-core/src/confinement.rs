//! What bihactl tells the library of a temporary server that replays a cluster's WAL. The WAL names the directories of the cluster's own
//! tablespaces, which may be in use on the same host.

/// The environment variable with the name of the [`NewTablespaces`]. With this variable, the library does nothing else.
pub const VARIABLE: &str = "BIHA_NEW_TABLESPACES";
/// The subdirectory of the data directory for relocated tablespaces.
pub const RELOCATED: &str = "relocated_tablespaces";

/// Where replay creates a tablespace.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum NewTablespaces {
    /// In [`RELOCATED`], for a server that will be deleted.
    Relocated,
    /// At the original location, as a future member needs them. The recovery fails if that location is occupied.
    IfUnoccupied,
}

impl NewTablespaces {
    /// The value of [`VARIABLE`].
    pub fn name(self) -> &'static str {
        match self {
            NewTablespaces::Relocated => "relocated",
            NewTablespaces::IfUnoccupied => "if_unoccupied",
        }
    }
}
