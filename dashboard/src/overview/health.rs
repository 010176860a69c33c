//! The health of the cluster, as the overview page shows it.

use super::{Report, items, text};
use quarry_admin::health::{self, Severity, Verdict};
use quarry_client::Diagnosis;
use quarry_common::Error;
use quarry_common::wire::meta::Status;
use serde::Serialize;

#[derive(Clone, Debug, Default, Serialize)]
pub struct Health {
    pub level: Severity,
    pub sentence: String,
    pub problems: Vec<String>,
    pub notices: Vec<String>,
}

impl Health {
    fn new(verdict: Verdict, problems: Vec<String>, notices: Vec<String>) -> Health {
        Health {
            level: verdict.severity(),
            sentence: verdict.sentence().to_owned(),
            problems,
            notices,
        }
    }

    pub fn of(model: &health::Health, status: &Status) -> Health {
        let all = &model.conditions;
        let [problems, notices] = [health::problems(all), health::notices(all)]
            .map(|all| Vec::from_iter(all.into_iter().map(|one| health::with_hosts(one, status))));
        Health::new(model.verdict, problems, notices)
    }

    /// The health in the report of a [`Reporter`](crate::Reporter), which has the conditions only as text.
    pub fn reported(report: &Report) -> Health {
        let summary = &report.summary;
        let list = |key: &str| Vec::from_iter(items(&summary[key]).iter().filter_map(text));
        let (problems, notices) = (list("problems"), list("notices"));
        let mut implied = vec![Verdict::Problem; problems.len()];
        implied.extend((!notices.is_empty()).then_some(Verdict::Notice));
        implied.extend((summary["healthy"] != true).then_some(Verdict::NewLeader));
        implied.extend((summary["scrub"]["lost"].as_u64() > Some(0)).then_some(Verdict::DataLost));
        Health::new(Verdict::of(&report.status, &implied), problems, notices)
    }

    pub fn without_leader(diagnosis: &Diagnosis) -> Health {
        Health::new(Verdict::NoLeader, vec![diagnosis.verdict()], Vec::new())
    }

    pub fn unknown(error: &Error) -> Health {
        let problem = format!("{error}: run 'quarry doctor', and check the leader's log");
        Health::new(Verdict::Unknown, vec![problem], Vec::new())
    }
}
