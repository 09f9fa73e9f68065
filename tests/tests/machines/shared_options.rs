//! A command accepts only the shared options that it uses, such as `--host` and `--machine`.

use anyhow::{Result, ensure};
use telegraft_tests::{
    command::{Ran, telegraft},
    process,
};

/// An address at which no host listens, so that a command which gets as far as calling it exits with 3.
const NO_HOST: &str = "127.0.0.1:1";

async fn run(line: &str) -> Result<Ran> {
    process::set_variable("TELEGRAFT_HOST", NO_HOST);
    telegraft(&line.split(' ').collect::<Vec<_>>()).await
}

#[tokio::test]
async fn an_option_that_a_command_would_ignore_is_refused() -> Result<()> {
    for (command, option) in [
        ("token revoke app", "--machine a"),
        ("token create app --role write@a", "--machine b"),
        ("grant set app --role write@a --role read@c*", "--machine b"),
        ("token list", "--machine a*"),
        ("grant remove app", "--machine a"),
        ("cluster config heal.after=17m", "--machine a"),
        ("cluster healing pause", "--machine a"),
        ("cluster abandon-restore b", "--machine a"),
        ("machine drop c --yes", "--machine a"),
        ("machine snapshot c", "--machine a"),
        ("machine limits --defaults", "--machine a"),
        ("machine list b", "--machine a"),
        ("template drop b*", "--machine a*"),
        ("webhook remove mail", "--machine a"),
        ("rollout rollback 1", "--machine a"),
        ("rollout show 1", "--machine a"),
        ("host repair --replace", "--machine a"),
        ("status --may-stop 1", "--machine a"),
        ("secret reencrypt", "--machine a"),
        ("restore all.tar --records", "--machine a"),
        ("backup copy.tar --from all.tar", "--machine a"),
        ("bench --machines 3", "--machine a"),
        ("audit", "--machine a"),
        ("deploy", "--machine a"),
        ("config", "--host 127.0.0.1:1"),
        ("serve --config missing.toml", "--host 127.0.0.1:1"),
        ("dev --module missing.wasm", "--profile admin"),
        ("deploy --build-only", "--as ada"),
        ("backup verify all.tar", "--timeout 1s"),
        ("backup inspect all.tar", "--token-file token"),
        ("module client --language rust missing.wasm", "--ca ca.pem"),
        ("cluster recovery-file missing/recovery.toml --new", "--profile admin"),
    ] {
        let refusal = format!("takes no {}", option.split(' ').next().unwrap_or_default());
        for line in [format!("{command} {option}"), format!("{option} {command}")] {
            let ran = run(&line).await?;
            ensure!(ran.code == 2 && ran.stderr.contains(&refusal), "{line}: {ran:?}");
        }
    }
    Ok(())
}

/// A script's unset variable must not select `main`, or everything.
#[tokio::test]
async fn an_empty_name_is_refused() -> Result<()> {
    // A space at the end of a line makes an empty argument.
    for line in [
        "token create app --role write --machine ",
        "--machine= token create app --role write",
        "token revoke app --machine=",
        "setting set color=red --machine=",
        "restore all.tar --all --replace --yes --machine=",
        "machine rebuild ",
        "machine shrink ",
        "machine snapshot ",
        "module prune ",
        "module rollback --from=",
        "webhook create mail http://127.0.0.1:1 --prefix=",
    ] {
        let ran = run(line).await?;
        ensure!(ran.code == 2 && ran.stderr.contains("a value is required"), "{line}: {ran:?}");
    }
    Ok(())
}

#[tokio::test]
async fn a_second_machine_is_refused() -> Result<()> {
    for line in ["--machine a machine limits --machine b", "machine --machine=a limits --machine=b"] {
        let ran = run(line).await?;
        ensure!(ran.code == 2 && ran.stderr.contains("several times"), "{line}: {ran:?}");
    }
    Ok(())
}

#[tokio::test]
async fn options_that_are_used_may_be_anywhere_and_variables_are_never_refused() -> Result<()> {
    for line in [
        "--machine a --timeout 1s machine limits",
        "machine --machine a* alarms retry --parked",
        "token create app --role read --machine a",
        "token create app --role read --role write@b --machine a",
        "cluster --host 127.0.0.1:1 transfer-leader --machine a",
        "rollout show --machine a*",
        "whoami --ca=",
    ] {
        let ran = run(line).await?;
        ensure!(ran.code == 3 && ran.stderr.contains(NO_HOST), "{line}: {ran:?}");
    }
    run("--json config").await?.json().map(drop)
}

#[tokio::test]
async fn the_help_of_a_command_lists_the_options_that_it_takes() -> Result<()> {
    for (command, expected) in [
        ("module build", "--json"),
        ("certs", "--json"),
        ("backup inspect", "--machine --json"),
        ("dev", "--json --timeout"),
        ("token revoke", "--host --json --timeout"),
        ("token create", "--host --machine --json --timeout"),
        ("token", "--host --machine --json --timeout"),
    ] {
        let help = run(&format!("{command} --help")).await?.stdout;
        let is_listed =
            |flag: &&str| help.contains(&format!("\n      {flag} ")) || help.contains(&format!("\n      {flag}\n"));
        let listed: Vec<&str> = ["--host", "--machine", "--json", "--timeout"].into_iter().filter(is_listed).collect();
        ensure!(listed.join(" ") == expected, "{command}: {help}");
    }
    Ok(())
}
