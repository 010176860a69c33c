//! The gateway declares its protocol buffer messages by hand. They must agree with those in Hadoop's jars.

use anyhow::{Context, Result, bail, ensure};
use quarry_hdfs::proto::declarations;
use quarry_tests::hdfs::Hadoop;
use quarry_tests::run::ok;
use std::collections::BTreeMap;

/// A field of a message, or a value of an enumeration.
#[derive(Clone, Debug, PartialEq)]
struct Field<'a> {
    label: &'a str,
    kind: &'a str,
    name: String,
}

impl<'a> Field<'a> {
    /// Removes the differences in spelling between Hadoop and the gateway.
    fn new(label: &'a str, kind: &'a str, name: &str) -> Field<'a> {
        let name = name.replace('_', "").to_lowercase();
        Field {
            label,
            kind: if kind == "enum" { "int32" } else { kind },
            name: if name == "type" { "kind".into() } else { name },
        }
    }
}

/// Parses the output of `Protocols.java` into the fields of each declaration, by number.
fn parse(listing: &str) -> Result<BTreeMap<&str, BTreeMap<i32, Field<'_>>>> {
    let mut declared = BTreeMap::<_, BTreeMap<_, _>>::new();
    let mut current = "";
    for line in listing.lines() {
        match line.split(',').collect::<Vec<_>>()[..] {
            [name] => {
                current = name.trim_start_matches("hadoop.");
                declared.entry(current).or_default();
            }
            [number, label, kind, name] => {
                let fields = declared.entry(current).or_default();
                fields.insert(number.parse::<i32>()?, Field::new(label, kind, name));
            }
            _ => bail!("unexpected line '{line}'"),
        }
    }
    Ok(declared)
}

#[test]
fn messages_match_hadoops_descriptors() -> Result<()> {
    let scratch = tempfile::tempdir()?;
    let output = ok(&mut Hadoop::new(scratch.path(), &[])?.java("Protocols"))?;
    let listing = String::from_utf8(output.stdout)?;
    let hadoop = parse(&listing)?;

    let ours = declarations();
    ensure!(!ours.is_empty());
    for declaration in ours {
        let message = declaration.name;
        let theirs = hadoop.get(message).cloned();
        let mut theirs = theirs.with_context(|| format!("Hadoop has no {message}"))?;
        for &(number, label, kind, name) in declaration.fields {
            let (field, expected) = (Field::new(label, kind, name), theirs.remove(&number));
            ensure!(
                expected.as_ref() == Some(&field),
                "field {number} of {message} is {field:?}, but {expected:?} in Hadoop"
            );
        }
        let missing = theirs.values().find(|field| field.label == "required");
        ensure!(missing.is_none(), "{message} lacks {missing:?}");
    }
    Ok(())
}
