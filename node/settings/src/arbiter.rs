//! Two members can't tell a failure from a network split. They need a quorum that says which risk to take, or an
//! arbiter: a third member that only votes (rule T16, arbiters).

use super::{Auth, Mode, Settings, SettingsError, Tls, quorum::MemberQuorum};

impl Settings {
    /// Returns an arbiter's part of the other members' settings, so that all can share one file.
    pub fn for_arbiter(self) -> Result<Self, SettingsError> {
        if !self.is_clustered() || self.peers.is_empty() {
            return Err(SettingsError::Invalid("an arbiter needs mode ha, and the other members in peers".to_owned()));
        }
        // The operator's file follows the number of nodes, which changes before the arbiter goes.
        if !self.is_from_operator() {
            self.check_holders()?;
        }
        Ok(Self {
            auth: Auth::default(),
            tls: Tls::default(),
            origins: Vec::new(),
            loads: None,
            watched_tables: [].into(),
            max_memory: None,
            memory_limit: None,
            ..self
        })
    }

    /// Only the arbiter knows that one of the `peers` holds no keys.
    fn check_holders(&self) -> Result<(), SettingsError> {
        let holders = self.quorums().members - 1;
        let problem = if holders < 2 {
            "peers: an arbiter needs two other members; list all three here, and on the others".to_owned()
        } else if self.replica_count > holders {
            format!(
                "replica_count: an arbiter holds no keys, so a key can have at most {holders} copies; lower it on all \
                 members"
            )
        } else {
            return Ok(());
        };
        Err(SettingsError::Invalid(problem))
    }

    /// Fails for one of two members whose quorum is `auto`. The operator gives such a pair an arbiter.
    pub fn check_pair(&self) -> Result<(), SettingsError> {
        let is_pair = self.mode == Mode::Ha && self.quorums().members == 2;
        if !is_pair || self.member_count_quorum != MemberQuorum::Auto || self.is_from_operator() {
            return Ok(());
        }
        Err(SettingsError::Invalid(
            "member_count_quorum: two members can't tell a failure from a network split, so choose one. With 1, either \
             goes on alone, and after a split the writes of one side are lost. With 2, both stop if one fails. To \
             avoid both, list a third member in peers; with --arbiter it holds no keys"
                .to_owned(),
        ))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_handwritten_pair_must_state_its_quorum() {
        for (text, is_refused) in [
            ("{peers: ['b:3322']}", true),
            ("{name: a, peers: ['a:3322', 'b:3322'], member_count_quorum: auto}", true),
            ("{peers: ['b:3322'], member_count_quorum: 1}", false),
            ("{peers: ['b:3322'], member_count_quorum: 2}", false),
            ("{peers: ['b:3322', 'c:3322']}", false),
            ("{peers: ['b:3322'], generated_by: mizuya-operator}", false),
            ("{}", false),
        ] {
            assert_eq!(Settings::load(text).unwrap().settings.check_pair().is_err(), is_refused, "{text}");
        }
    }

    #[test]
    fn the_error_of_a_pair_names_both_quorums_and_the_arbiter() {
        let error = Settings::load("{peers: ['b:3322']}").unwrap().settings.check_pair().unwrap_err().to_string();
        assert!(["With 1,", "With 2,", "--arbiter"].iter().all(|choice| error.contains(choice)), "{error}");
    }

    #[test]
    fn an_arbiter_refuses_settings_that_count_it_as_a_holder() {
        let problem = |text| Settings::load(text).unwrap().settings.for_arbiter().err().map(|error| error.to_string());
        assert_eq!(problem("{peers: ['b:3322', 'c:3322']}"), None);
        assert!(problem("{peers: ['b:3322', 'c:3322'], replica_count: 3}").unwrap().contains("at most 2 copies"));
        assert!(problem("{peers: ['b:3322']}").unwrap().contains("list all three"));
    }
}
