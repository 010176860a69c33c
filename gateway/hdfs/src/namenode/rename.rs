//! Both renames of HDFS. Each is one command, and looks for the cause only after a failure.

use super::{direct, once, paths, trash};
use crate::call::Call;
use crate::error::{Class, RemoteError, Result};
use crate::proto::*;
use quarry_common::byte_path;
use quarry_common::wire::meta::direct::Change;
use quarry_common::wire::meta::{Attr, Destination, FileKind, Step};
use quarry_common::{Code, Error};

/// Moves an entry. Unless `replace` is set, it fails with `Changed` if the destination exists.
async fn move_entry(call: &Call, from: &[u8], to: &[u8], replace: bool) -> Result<(), Error> {
    let change = Change::Rename {
        to: to.to_vec(),
        replace,
    };
    if let Some(result) = direct::apply(call, from, change).await {
        return result.map(drop);
    }
    let step = Step::Rename {
        from: from.to_vec(),
        to: Destination {
            path: to.to_vec(),
            name_in_directory: None,
        },
    };
    let absent = (!replace).then_some(to);
    Box::pin(once::transact(call, &[from, to], absent, step)).await
}

async fn entry(call: &Call, path: &[u8]) -> Result<Option<Attr>> {
    paths::if_present(call.client.lstat(path).await)
}

/// Never replaces, moves into an existing directory, and answers false for most failures.
pub(super) async fn rename(call: &Call, request: RenameRequest) -> Result<RenameResponse> {
    let from = paths::live_path(call, &request.src).await?;
    let to = paths::live_path(call, &request.dst).await?;
    let Some((_, name)) = paths::split(&from) else {
        return Ok(RenameResponse { result: false });
    };
    let mut moved = move_entry(call, &from, &to, false).await;
    if moved
        .as_ref()
        .is_err_and(|error| error.code == Code::Changed)
    {
        let existing = paths::if_present(call.client.stat(&to).await)?;
        let is_directory = existing.is_some_and(|attr| attr.kind == FileKind::Directory);
        let to = if is_directory { byte_path::join(&to, name) } else { to };
        if to == from {
            let result = entry(call, &from).await?.is_some();
            return Ok(RenameResponse { result });
        }
        if is_directory {
            moved = move_entry(call, &from, &to, false).await;
        }
    }
    match moved {
        Ok(()) => Ok(RenameResponse { result: true }),
        Err(error) if matches!(error.code, Code::Changed | Code::NotFound | Code::Invalid) => {
            // The client gets no reason, so this is the only place to find one.
            tracing::debug!(request.src, request.dst, %error, "rename refused");
            Ok(RenameResponse { result: false })
        }
        Err(error) => Err(error.into()),
    }
}

/// Can replace a file or an empty directory, and throws on every failure.
pub(super) async fn rename2(call: &Call, request: Rename2Request) -> Result<Rename2Response> {
    let from = paths::live_path(call, &request.src).await?;
    let to = paths::live_path(call, &request.dst).await?;
    if request.move_to_trash == Some(true) && !once::is_repeated(call).await? {
        Box::pin(trash::check_deletable(call, &from)).await?;
    }
    let Err(error) = move_entry(call, &from, &to, request.overwrite_dest).await else {
        return Ok(Rename2Response {});
    };
    let is_conflict = matches!(
        error.code,
        Code::Changed | Code::Invalid | Code::NotEmpty | Code::IsDirectory | Code::NotDirectory
    );
    let error = if is_conflict {
        let (source, target) = (entry(call, &from).await?, entry(call, &to).await?);
        explain(error, from == to, source.as_ref(), target.as_ref())
    } else {
        error.into()
    };
    Err(error.context(format!("cannot rename {} to {}", request.src, request.dst)))
}

/// Chooses the exception that HDFS throws for a conflict between source and destination.
fn explain(
    error: Error,
    is_same_path: bool,
    source: Option<&Attr>,
    target: Option<&Attr>,
) -> RemoteError {
    let is_directory = |attr: &Attr| attr.kind == FileKind::Directory;
    match (source, target, error.code) {
        (None, ..) => Class::FileNotFound.error("the source does not exist"),
        _ if is_same_path => Class::FileAlreadyExists.error("they are the same"),
        (Some(source), Some(target), _) if is_directory(source) != is_directory(target) => {
            Class::Io.error("one is a directory and the other is not")
        }
        (.., Code::Changed) => Class::FileAlreadyExists.error("the destination already exists"),
        (_, None, Code::NotDirectory) => error.into(),
        _ => Class::Io.error(error.to_string()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn conflicts_get_the_classes_of_hdfs() {
        let of = |kind| Attr {
            kind,
            ..Attr::default()
        };
        let (file, dir) = (of(FileKind::File), of(FileKind::Directory));
        let (file, dir) = (Some(&file), Some(&dir));
        for (code, is_same_path, source, target, class) in [
            (Code::Changed, false, None, file, Class::FileNotFound),
            (Code::Invalid, true, file, file, Class::FileAlreadyExists),
            (Code::Changed, false, file, file, Class::FileAlreadyExists),
            (Code::Changed, false, file, dir, Class::Io),
            (Code::NotDirectory, false, dir, file, Class::Io),
            (
                Code::NotDirectory,
                false,
                dir,
                None,
                Class::ParentNotDirectory,
            ),
            (Code::NotEmpty, false, dir, dir, Class::Io),
            (Code::Invalid, false, dir, None, Class::Io),
        ] {
            let error = explain(Error::new(code, "refused"), is_same_path, source, target);
            assert_eq!(error.class, class, "{code:?} {source:?} {target:?}");
        }
    }
}
