//! The settings that differ between the nodes by design.

use biha_core::parameters::{Exclusion, exclusion};

/// Does each node have its own value of this setting? The name is in lower case.
pub fn is_per_node(name: &str) -> bool {
    matches!(exclusion(name), Some(Exclusion::PerNode | Exclusion::Managed)) || names_local_place(name)
}

/// These may be cluster parameters, but one node's value is not assumed to fit another machine.
fn names_local_place(name: &str) -> bool {
    matches!(name, "krb_server_keyfile" | "log_directory" | "log_filename" | "ssl_crl_dir" | "syslog_ident")
        || name.trim_start_matches("biha.http_").starts_with("ssl_") && name.ends_with("_file")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_node_may_have_its_own_certificate_for_https() {
        assert!(is_per_node("biha.http_ssl_cert_file") && is_per_node("biha.http_ssl_key_file"));
        assert!(!is_per_node("biha.http_ssl"));
    }
}
