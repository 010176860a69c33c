//! Limits how many chunks a client sends again at once after dataservers have refused them as overloaded, or
//! after spread chunks have timed out.
//!
//! A stream carries its data before it is admitted, so each refusal costs the dataserver almost as much as a write. With
//! a backoff alone, a thousand writers keep it busy with refusals.

use tokio::sync::watch;

/// The limit on the window. It starts at one.
const WIDTH_MAX: usize = 64;

#[derive(Default)]
struct State {
    /// The attempts that may run beside the first.
    extra: usize,
    running: usize,
}

/// A window that grows by one with each attempt that gets through, and halves with each refusal.
#[derive(Default)]
pub(super) struct RetryWindow(watch::Sender<State>, tokio::sync::Mutex<()>);

/// An attempt's place in the window.
pub(super) struct RetryTurn<'a>(&'a RetryWindow);

impl RetryWindow {
    /// Waits for a place, in the order of arrival. Cancel-safe.
    pub async fn enter(&self) -> RetryTurn<'_> {
        let _first_in_line = self.1.lock().await;
        drop(
            self.0
                .subscribe()
                .wait_for(|state| state.running <= state.extra)
                .await,
        );
        self.0.send_modify(|state| state.running += 1);
        RetryTurn(self)
    }

    pub fn handle_refusal(&self) {
        self.0.send_modify(|state| state.extra /= 2);
    }
}

impl RetryTurn<'_> {
    /// Ends the turn of an attempt that was not refused.
    pub fn succeed(self) {
        self.0
            .0
            .send_modify(|state| state.extra = (state.extra + 1).min(WIDTH_MAX - 1));
    }
}

impl Drop for RetryTurn<'_> {
    fn drop(&mut self) {
        self.0.0.send_modify(|state| state.running -= 1);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures::FutureExt;

    #[test]
    fn the_window_grows_with_successes_and_halves_with_a_refusal() {
        let window = RetryWindow::default();
        let fill = || Vec::from_iter(std::iter::from_fn(|| window.enter().now_or_never()));
        for width in [1, 2, 4] {
            let turns = fill();
            assert_eq!(turns.len(), width);
            turns.into_iter().for_each(RetryTurn::succeed);
        }
        window.handle_refusal();
        assert_eq!(fill().len(), 4);
        assert_eq!(fill().len(), 4);
    }
}
