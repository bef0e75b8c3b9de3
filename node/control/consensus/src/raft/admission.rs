//! Checks the name and addresses that a node claims, before they enter the membership.

use sandkeeper_control_log::raft_types::Member;
use sandkeeper_transport::address::Address;

/// Why a node's name or addresses cannot enter the membership.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub(super) enum ClaimError {
    #[error("its name is empty; give it a --name and a new data directory")]
    EmptyName,
    #[error("it advertises `{address}`, but {why}; correct its {flag}")]
    Address { flag: &'static str, address: String, why: String },
}

/// Rejects a claim that clients or peers could not use. Values in the node's `recorded` membership stay valid, because
/// release 0.1.0 accepted any.
pub(super) fn check_claim(claimed: &Member, recorded: Option<&Member>) -> Result<(), ClaimError> {
    if claimed.name.trim().is_empty() && recorded.is_none() {
        return Err(ClaimError::EmptyName);
    }
    for (flag, address, recorded) in [
        ("--advertise-peer", &claimed.peer_address, recorded.map(|member| &member.peer_address)),
        ("--advertise-api", &claimed.api_address, recorded.map(|member| &member.api_address)),
    ] {
        if recorded != Some(address)
            && let Err(error) = Address::advertised(address)
        {
            return Err(ClaimError::Address { flag, address: address.clone(), why: error.to_string() });
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn member(name: &str, peer: &str, api: &str) -> Member {
        Member { name: name.into(), peer_address: peer.into(), api_address: api.into() }
    }

    #[test]
    fn only_new_values_are_checked() {
        assert_eq!(check_claim(&member("a", "a:1", "[::1]:2"), None), Ok(()));
        assert!(check_claim(&member("", "a:1", "a:2"), None).unwrap_err().to_string().contains("--name"));
        assert!(
            check_claim(&member("a", "0.0.0.0:1", "a:2"), None)
                .unwrap_err()
                .to_string()
                .contains("--advertise-peer")
        );
        let recorded = member("", "a:1", "0.0.0.0:2");
        assert_eq!(check_claim(&member("", "b:1", "0.0.0.0:2"), Some(&recorded)), Ok(()));
        assert!(
            check_claim(&member("", "a:1", "::1:2"), Some(&recorded))
                .unwrap_err()
                .to_string()
                .contains("brackets")
        );
    }
}
