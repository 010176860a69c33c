//! Records the paths of watchers' cursors.

use crate::serve::cluster::ClusterService;
use quarry_common::ids::Version;
use quarry_common::limits::{NAME_LEN_MAX, PATH_LEN_MAX};
use quarry_common::version::Feature;
use quarry_common::wire::meta::Caller;
use quarry_common::wire::meta::cursor::CursorPath;
use quarry_common::{Code, Error, Result};
use quarry_metaserver_state::machine::command::Action;
use quarry_metaserver_state::namespace::cursors;

impl ClusterService {
    /// Answers `BindCursor`. A watcher that continues costs no write.
    pub(super) async fn bind_cursor(&self, caller: &Caller, place: CursorPath) -> Result<()> {
        self.consensus.read_barrier().await?;
        self.require(Feature::CursorPaths, "recording the path of a cursor")?;
        if place.name.len() > NAME_LEN_MAX || place.path.len() > PATH_LEN_MAX {
            let text = "the name or the path of the cursor is too long";
            return Err(Error::new(Code::NameTooLong, text));
        }
        if cursors::check_path(&*self.kv, caller.uid, &place)? {
            let action = Action::BindCursor(caller.uid, place);
            self.propose(Version::default(), action).await?;
        }
        Ok(())
    }
}
