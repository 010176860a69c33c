//! Lets a mount's next process report the trees whose changes ended with this one.

use super::WritebackCache;
pub use super::delegation::Audience;
use super::delegation::Scope;
use super::state::{Loss, Reporter, State};
use quarry_common::error::{Code, Error, Result};
use serde::{Deserialize, Serialize};

/// A tree that has lost changes, or would lose them in a crash. Later releases read its encoding.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct TreeAtRisk {
    scope: Scope,
    reported_by: Vec<Reporter>,
}

impl TreeAtRisk {
    /// The part that its encoding omits.
    pub fn audience(&self) -> Audience {
        self.scope.audience.clone()
    }

    /// Restores that part.
    #[must_use]
    pub fn with_audience(mut self, audience: Audience) -> TreeAtRisk {
        self.scope.audience = audience;
        self
    }
}

impl State {
    fn has_queued(&self) -> bool {
        self.queue.settled() != self.queue.last()
    }

    fn at_risk(&self) -> impl Iterator<Item = (&Scope, &[Reporter])> {
        let lost = self.losses.iter();
        let held = self.delegations.iter().filter(|_| self.has_queued());
        lost.map(|loss| (&loss.scope, &loss.reported_by[..]))
            .chain(held.map(|held| (&held.scope, &[][..])))
    }
}

#[doc(hidden)]
impl WritebackCache {
    /// Whether any change is neither committed nor lost yet.
    pub fn has_queued(&self) -> bool {
        self.shared.update(|state, _| state.has_queued())
    }

    /// Brings a list of the trees at risk up to date, and returns whether it changed.
    pub fn update_at_risk(&self, trees: &mut Vec<TreeAtRisk>) -> bool {
        self.shared.update(|state, _| {
            let known = trees
                .iter()
                .map(|tree| (&tree.scope, &tree.reported_by[..]));
            let has_changed = known.ne(state.at_risk());
            if has_changed {
                trees.clear();
                trees.extend(state.at_risk().map(|(scope, reported_by)| TreeAtRisk {
                    scope: scope.clone(),
                    reported_by: reported_by.to_vec(),
                }));
            }
            has_changed
        })
    }

    /// Reports a tree of an earlier process as one that has lost changes.
    pub fn inherit_loss(&self, TreeAtRisk { scope, reported_by }: TreeAtRisk) {
        let text = format!(
            "an earlier process of this mount may have lost the latest changes in {}",
            scope.describe()
        );
        if !reported_by.contains(&Reporter::SyncAll) {
            tracing::error!("{text}");
            let (shared, scope) = (self.shared.clone(), scope.clone());
            quarry_common::task::spawn(async move {
                for path in shared.paths_of(&scope, scope.tops()).await {
                    tracing::error!("possibly not committed: the latest changes in {path}");
                }
            });
        }
        self.shared.update(|state, _| {
            state.loss_count += 1;
            state.losses.push_back(Loss {
                number: state.loss_count,
                scope,
                error: Error::new(Code::Io, text),
                reported_by,
            });
        });
    }

    /// Commits all changes and returns all delegations. The cache stays usable. Cancel-safe.
    ///
    /// # Errors
    /// `Unreachable`.
    pub async fn return_all(&self) -> Result<()> {
        let attempt = |state: &mut State, _| Ok(state.return_all::<()>());
        self.shared.answer(attempt).await.map(drop)
    }
}
