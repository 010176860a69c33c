//! Finds out what the SOURCE of a restore is.

use crate::commands::servers::metaserver::Run;
use crate::error::UsageError;
use anyhow::{Context as _, Result, bail};
use quarry_command::parse::address::Address;
use quarry_common::identity::Authority;
use quarry_common::time::Nanos;
use quarry_metaserver::has_state;
use quarry_metaserver::recovery::{
    ArchiveReport, Header, Keyring, Source, checkpoint_before, newest_checkpoint,
};
use std::path::{Path, PathBuf};
use toml::Table;

/// The source of a restore.
pub enum Origin {
    /// A checkpoint file.
    Checkpoint(PathBuf),
    /// A checkpoint file and its archive, up to a time or to the end.
    Archive(PathBuf, Option<Nanos>),
    /// The state directory of a metaserver.
    Survivor {
        dir: PathBuf,
        authority: PathBuf,
        config: Option<Table>,
    },
}

impl Origin {
    /// Classifies `path`. `authority` is the value of `--authority`.
    ///
    /// # Errors
    /// It is neither a checkpoint nor a metaserver's configuration or directory.
    pub fn find(path: &Path, authority: Option<&Path>) -> Result<Origin> {
        let found = path
            .metadata()
            .with_context(|| format!("cannot read {}", path.display()))?;
        if !found.is_dir() {
            return if path
                .extension()
                .is_some_and(|extension| extension == "toml")
            {
                Origin::configured(path, authority)
            } else {
                Ok(Origin::Checkpoint(path.to_owned()))
            };
        }
        let config = path.join(super::target::CONFIG);
        if config.exists() {
            return Origin::configured(&config, authority);
        }
        // `quarry cluster init` puts the state directory next to the configuration.
        let beside = path.canonicalize()?.with_file_name(super::target::CONFIG);
        if has_state(path) {
            let is_this =
                |origin: &Origin| origin.path().canonicalize().ok() == path.canonicalize().ok();
            if let Some(origin) = Origin::configured(&beside, authority).ok().filter(is_this) {
                return Ok(origin);
            }
            let Some(authority) = authority else {
                bail!(
                    "{} holds a metaserver's state but not its configuration: name its metaserver.toml instead, or pass \
                     its authority.pem with --authority",
                    path.display()
                );
            };
            return Ok(Origin::Survivor {
                dir: path.to_owned(),
                authority: authority.to_owned(),
                config: None,
            });
        }
        newest_checkpoint(path)?.map(|newest| Origin::Archive(newest, None)).with_context(|| {
            format!(
                "{} holds neither a complete checkpoint nor a metaserver: name a TARGET of 'quarry metaserver \
                 checkpoint', or a survivor's metaserver.toml",
                path.display()
            )
        })
    }

    /// Applies `--until`. In a directory, that may select an older checkpoint.
    ///
    /// # Errors
    /// This is a survivor, or no checkpoint is old enough.
    pub fn until(self, time: Nanos) -> Result<Origin> {
        let checkpoint = match self {
            Origin::Checkpoint(path) => path,
            Origin::Archive(newest, _) => {
                checkpoint_before(newest.parent().unwrap_or(Path::new(".")), time)?
            }
            Origin::Survivor { dir, .. } => {
                let text = format!(
                    "--until needs a checkpoint or a directory of them, but {} holds a metaserver",
                    dir.display()
                );
                return Err(UsageError::new(text).into());
            }
        };
        Ok(Origin::Archive(checkpoint, Some(time)))
    }

    fn configured(config: &Path, authority: Option<&Path>) -> Result<Origin> {
        let settings = Run::from_file(config.to_owned()).settings()?;
        Ok(Origin::Survivor {
            dir: settings.server.dir.clone(),
            authority: authority.map_or(settings.authority, Path::to_owned),
            config: Some(super::settings::in_file(config)?),
        })
    }

    /// The checkpoint or the state directory.
    pub fn path(&self) -> &Path {
        match self {
            Origin::Checkpoint(path)
            | Origin::Archive(path, _)
            | Origin::Survivor { dir: path, .. } => path,
        }
    }

    /// Reads and verifies the source. `scratch` names a new directory for a temporary state. Blocks.
    ///
    /// # Errors
    /// The source is damaged or unreadable.
    pub fn open(
        &self,
        keys: &Keyring,
        scratch: impl FnOnce() -> Result<PathBuf>,
    ) -> Result<(Source, Option<ArchiveReport>)> {
        Ok(match self {
            Origin::Checkpoint(path) => (Source::checkpoint_with(path, keys)?, None),
            Origin::Archive(path, until) => {
                let mut source = Source::checkpoint_with(path, keys)?;
                let report = source.replay_archive(*until, &scratch()?)?;
                if until.is_some() && report.is_none() {
                    bail!(
                        "--until needs the metadata archive, but there is none for {}: name that file without --until \
                         to restore the checkpoint alone",
                        path.display()
                    );
                }
                (source, report)
            }
            Origin::Survivor { dir, authority, .. } => (
                Source::survivor(dir, &Authority::load(authority)?, &scratch()?)?,
                None,
            ),
        })
    }

    /// The former settings that apply at `address`, and a note for each one that is left out.
    ///
    /// # Errors
    /// The settings in a checkpoint are invalid.
    pub fn settings(&self, header: &Header, address: &Address) -> Result<(Table, Vec<String>)> {
        let mut settings = match self {
            Origin::Checkpoint(_) | Origin::Archive(..) => {
                super::settings::in_header(header, address)?
            }
            Origin::Survivor {
                config: Some(config),
                ..
            } => config.clone(),
            Origin::Survivor { config: None, .. } => {
                let note = "all settings: the former configuration file was not found";
                return Ok((Table::new(), vec![note.to_owned()]));
            }
        };
        let has_moved = header.metaservers.get(&header.server) != Some(&address.text());
        let left_out = super::settings::adapt(&mut settings, has_moved);
        Ok((settings, left_out))
    }
}
