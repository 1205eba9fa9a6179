//! The cluster's settings, and the servers' configuration files.

pub mod changed_by_others;
pub mod cluster_parameters;
pub mod cluster_settings;
pub mod configuration_files;
pub mod configuration_tour;
pub mod inherited_settings;
pub mod many_rules;
pub mod proven_changes;
pub mod settings_from_any_node;
pub mod shown_settings;
pub mod trial_start;
pub mod waiting_parameters;
