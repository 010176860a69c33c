//! The completion script works in Bash.

use super::bash;
use anyhow::{Result, ensure};
use quarry_tests::cluster::{Dev, Sandbox};
use quarry_tests::run::ok;

/// Calls the registered function as Bash does for a tab at the end of `$LINE`, whose current word is `$WORD`.
const PRESS_TAB: &str = r#"
source <(quarry completions bash)
read -r _ _ function _ < <(complete -p quarry | grep -o 'complete.*' | sed 's/ -o [a-z]*//g')
COMP_LINE=$LINE COMP_POINT=${#LINE}
read -ra COMP_WORDS <<<"$LINE"
[[ $LINE != *' ' ]] || COMP_WORDS+=('')
COMP_CWORD=$((${#COMP_WORDS[@]} - 1))
$function quarry "$WORD" "${COMP_WORDS[COMP_CWORD - 1]}"
IFS='|'; echo -n "${COMPREPLY[*]}"
"#;

fn offered(dev: &Dev, line: &str, word: &str) -> Result<String> {
    let output = ok(bash(dev, PRESS_TAB)?.env("LINE", line).env("WORD", word))?;
    Ok(String::from_utf8(output.stdout)?)
}

pub fn in_bash(it: &mut Sandbox) -> Result<()> {
    let dev = &mut it.dev;
    dev.ok(["mkdir", "-p", "/data/raw", "/data/.hidden", "/dump"])?;
    dev.ok(["touch", "/data/read me", "/data/other"])?;
    for (line, word, expected) in [
        ("quarry chg", "chg", "chgrp"),
        ("quarry snapshot ren", "ren", "rename"),
        ("quarry cp --no-c", "--no-c", "--no-clobber"),
        ("quarry ls ", "", "/data/|/dump/|/home/"),
        (
            "quarry ls -l /data/",
            "/data/",
            "/data/other|/data/raw/|/data/read me",
        ),
        ("quarry get /data/r", "/data/r", "/data/raw/|/data/read me"),
        ("quarry cat quarry:///du", "///du", "///dump/"),
        ("quarry ls /none/", "/none/", ""),
    ] {
        let found = offered(dev, line, word)?;
        ensure!(found == expected, "{line}: {found}");
    }
    dev.stop()?;
    // An ordinary command would retry for a minute.
    ok(&mut bash(
        dev,
        "timeout 30 quarry completions --line='quarry ls /d'",
    )?)?;
    dev.start_again()
}
