//! Tests of a project's file.

use std::time::Duration;

use super::{BuildOutput, DEV, DeploymentInput, ExternalRules, FileError, ProjectFile};

const RULES: ExternalRules = ExternalRules {
    module_keys: &[],
    name: |_| Ok(()),
    pattern: |text| Ok(text.to_owned()),
    covers: |pattern, url| pattern == url,
    network: |text| Ok(text.to_owned()),
    duration: |text| {
        text.trim_end_matches('d').parse().map(|days: u64| Duration::from_hours(24 * days)).map_err(|_| text.to_owned())
    },
    is_loopback: |url| url.starts_with("http://localhost/"),
};

const SHOP: &str = r#"name = "shop"
hosts = ["live:7400"]
[machines.shop]
module = "shop"
secrets.pay = { variable = "PAY", dev = "sandbox" }
webhooks.far = { url = "https://ann:password@far.example/in?token" }
webhooks.near = { url = "http://localhost/in", secret_variable = "SIGN" }
"#;
const FAR: &str = "https://ann:password@far.example/in?token";

fn file(more: &str, environment: Option<&str>) -> Result<ProjectFile, FileError> {
    let file = ProjectFile::parse(".".into(), format!("{SHOP}{more}"), environment, &RULES)?;
    file.check().map(|()| file)
}

fn wanted(more: &str, for_dev: bool) -> DeploymentInput {
    file(more, Some(DEV))
        .unwrap()
        .deployment_input(BuildOutput::default(), for_dev, |name| Some(format!("${name}\n")))
        .unwrap()
}

fn values(wanted: &DeploymentInput) -> Vec<&str> {
    wanted.values.iter().map(|one| &*one.value).collect()
}

#[test]
fn a_manifest_has_no_hidden_value() {
    let wanted = wanted("", false);
    assert_eq!(values(&wanted), ["$PAY", FAR, "http://localhost/in", "$SIGN"]);
    let shown = format!("{:?}", wanted.manifest);
    assert!(["$", "sandbox", "password", "token"].iter().all(|hidden| !shown.contains(hidden)), "{shown}");
    assert!(wanted.left_out.is_empty());
}

#[test]
fn dev_takes_nothing_of_production_and_says_so() {
    let wanted = wanted("[environments.dev.machines.shop]\nwebhooks.far.topics = ['a']", true);
    assert_eq!(values(&wanted), ["sandbox", "http://localhost/in"]);
    assert_eq!(wanted.manifest.machines[0].webhooks.len(), 1);
    let said = wanted.left_out.join("\n");
    assert!(["PAY", "https://far.example/in,", "SIGN"].iter().all(|name| said.contains(name)), "{said}");
}

#[test]
fn dev_takes_what_its_own_environment_names() {
    let own = "[environments.dev.machines.shop]
        secrets.pay.variable = 'PAY'
        webhooks = { far.url = 'https://test.example/', near.secret_variable = 'TEST' }";
    let wanted = wanted(own, true);
    assert_eq!(values(&wanted), ["$PAY", "https://test.example/", "http://localhost/in", "$TEST"]);
    assert!(wanted.left_out.is_empty());
}

#[test]
fn an_environment_names_its_own_hosts() {
    for (environment, host) in [(None, "live:7400"), (Some("staging"), "test:7400")] {
        let file = file("[environments.staging]\nhosts = ['test:7400']", environment).unwrap();
        assert_eq!(file.hosts.iter().map(toml::Spanned::get_ref).collect::<Vec<_>>(), [host]);
    }
}

#[test]
fn a_mistake_has_its_line() {
    for (more, why) in [
        ("[environments.dev]\nhosts = ['a:1,b:1']", "one address"),
        ("destinations = ['https://a',\n{ pattern = 'https://a', networks = ['10.0.0.0/8'] }]", "twice"),
        ("\nlimits.fule = 1", "there is no limit"),
    ] {
        let error = file(more, Some(DEV)).err().unwrap();
        assert!(error.why.contains(why), "{error}");
        assert_eq!(error.place, Some(("telegraft.toml".into(), 9)));
    }
}

const SIGN_IN: &str = "[sign_in]
grants = ['write@shop']
providers.work = { issuer = 'https://id.test/a', client_id = 'c', secret_variable = 'ID', allow = ['*@A.test'] }
";

#[test]
fn the_secret_of_sign_in_is_bound_to_its_issuer_and_dev_does_not_read_it() {
    let live = wanted(SIGN_IN, false);
    assert!(values(&live).contains(&"$ID"));
    assert_eq!(live.manifest.machines[0].secrets[1].destinations, ["https://id.test"]);
    let dev = wanted(SIGN_IN, true);
    assert!(!values(&dev).contains(&"$ID"));
    assert!(dev.manifest.deployment.unwrap().sign_in.unwrap().providers.is_empty());
}

#[test]
fn test_users_have_the_grants_of_sign_in() {
    let project = file(&format!("{SIGN_IN}[dev]\nroles = ['read']\nusers.ada = []\n"), Some(DEV)).unwrap();
    let users = project.test_users().unwrap();
    assert_eq!(users["*"], ["read", "write@shop"]);
    assert!(users["ada"].is_empty());
}

#[test]
fn with_visitors_a_test_user_has_only_what_a_real_one_could() {
    let staff = "[sign_in.groups.staff]\ngrants = ['admin@shop']\naddresses = ['Ada@example.test']\n[visitors]\n";
    let project = file(&format!("{SIGN_IN}{staff}[dev]\nusers = {{ ada = [], bob = [] }}\n"), Some(DEV)).unwrap();
    let users = project.test_users().unwrap();
    assert_eq!(users["ada"], ["admin@shop"]);
    assert!(users["bob"].is_empty());
    let error = file(&format!("{SIGN_IN}{staff}[dev]\nusers.bob = ['read']\n"), Some(DEV)).err().unwrap();
    assert!(error.why.contains("no real user gets read"), "{error}");
}

#[test]
fn mistakes_in_groups_and_visitors_are_refused() {
    for (more, words) in [
        ("[sign_in.groups.a]\ngrants = ['admin']", "beyond the project"),
        ("[sign_in.groups.a]\ngrants = ['read@shop']\naddresses = ['example.test']", "no address or domain"),
        ("[sign_in.groups.a]\ngrants = ['read@shop']\nclaims.realm_access.roles = 'a'", "into quotes"),
        ("[sign_in.groups.a]\ngrants = ['read@shop']\nprovider = 'other'", "no provider other"),
        ("[visitors]\nmethods.'*' = ['List']", "not among the project's machines"),
        ("[visitors]\ncalls_per_minute = 0", "nonzero"),
    ] {
        let error = file(&format!("{SIGN_IN}{more}"), None).err().unwrap();
        assert!(error.why.contains(words), "{more}: {error}");
    }
}

#[test]
fn only_dev_gets_a_table_of_visitors_that_opens_nothing() {
    for environment in [None, Some(DEV)] {
        let rules = file("[visitors]", environment).unwrap().visitor_rules(|_, name| Ok(name.to_owned())).unwrap();
        assert_eq!(rules.is_some(), environment.is_some());
    }
}

#[test]
fn mistakes_in_sign_in_are_refused() {
    for (right, wrong, why) in [
        ("write@shop", "write", "beyond the project"),
        ("write@shop", "write@shop*", "beyond the project"),
        ("https:", "http:", "https URL"),
        ("id.test/a", "login.microsoftonline.com/common/v2.0", "one tenant"),
        ("*@A.test", "*a.test", "who may sign in"),
        ("grants", "days = 91\ngrants", "`days`"),
        ("allow", "former_issuer = 'id.test', allow", "`former_issuer`"),
        ("allow", "base_scopes = ['email'], allow", "must have \"openid\""),
        ("allow", "base_scopes = [], allow", "needs a scope"),
        ("allow", "parameters.response_mode = 'form_post', allow", "cannot have response_mode"),
        ("allow", "parameters.prompt = 'none', allow", "`prompt` none"),
    ] {
        let error = file(&SIGN_IN.replace(right, wrong), None).err().unwrap();
        assert!(error.why.contains(why), "{error}");
    }
}

#[test]
fn probable_mistakes_are_accepted_with_a_warning() {
    let files = "[files]\nallow.shop = 'MayUpload'\nfolder = 'uploads'\nsize_max = '25MiB'\nkeep_deleted = '1d'\n";
    let text = format!("{SIGN_IN}{files}");
    let warnings =
        |text: &str| ProjectFile::parse(".".into(), format!("{SHOP}{text}"), None, &RULES).unwrap().warnings();
    assert!(warnings(&text).is_empty());
    for (right, wrong, why) in [
        ("*@A.test", "ada@a.test;", "\"ada@a.test;\" in `allow`"),
        ("*@A.test", "mailto:ada@a.test", "lets nobody in"),
        ("id.test/a", "id.test/.well-known/openid-configuration", "hosts add it"),
        ("'ID'", "'GOCSPX-4fT9'", "name of an environment variable"),
        ("'25MiB'", "25", "is 25 bytes"),
        ("'1d'", "'1m'", "means minutes"),
    ] {
        let changed = text.replace(right, wrong);
        let [warning] = &warnings(&changed)[..] else { panic!("{wrong} needs one warning") };
        assert!(warning.why.contains(why) && !warning.why.contains("GOCSPX"), "{warning}");
        // The durations of these tests are days.
        assert!(right == "'1d'" || file(&changed, None).is_ok(), "{wrong}");
    }
}

#[test]
fn a_member_who_cannot_sign_in_is_accepted_with_a_warning() {
    let warnings = |allowed: &str, member: &str| {
        let sign_in = SIGN_IN.replace("*@A.test", allowed);
        let more = format!("{sign_in}groups.staff = {{ grants = ['read@shop'], addresses = ['{member}'] }}");
        file(&more, None).unwrap().warnings()
    };
    for [allowed, member] in [["*@A.test", "ada@a.test"], ["ada@a.test", "*@a.test"], ["*", "ada@b.test"]] {
        assert!(warnings(allowed, member).is_empty(), "{allowed} {member}");
    }
    for [allowed, member] in [["*@a.test", "ada@b.test"], ["*@a.test", "*@b.test"], ["bob@a.test", "ada@a.test"]] {
        let [warning] = &warnings(allowed, member)[..] else { panic!("{member} needs one warning") };
        assert!(warning.why.contains(member) && warning.why.contains("cannot sign in"), "{warning}");
    }
}

#[test]
fn a_mistake_is_shown_at_its_own_line_and_with_its_value() {
    let files = "[files]\nallow.shop = 'MayUpload'\nfolder = 'uploads'\nquota = '5 GB'\n";
    let error = file(files, None).err().unwrap();
    assert_eq!(error.place, Some(("telegraft.toml".into(), SHOP.lines().count() + 4)));
    let error = file(&SIGN_IN.replace("'*@A.test'", "'ada@a.test', 'bob'"), None).err().unwrap();
    assert!(error.why.contains("\"bob\" is no address"), "{error}");
    let error = file("replicas\u{a0}= 3\n", None).err().unwrap();
    assert!(error.why.contains("U+00A0"), "{error}");
}

#[test]
fn the_secret_of_a_bucket_follows_its_region() {
    let files = "secrets.key.destinations = ['https://s3.us-east-1.amazonaws.com']\n\
                 [files]\nallow.shop = 'MayUpload'\nbucket = 's3://shop'\nsecret = 'key'\n";
    assert!(file(files, None).is_ok());
    let moved = file(&format!("{files}region = 'eu-west-1'"), None);
    assert!(moved.is_err_and(|error| error.why.contains("is at https://s3.eu-west-1.amazonaws.com")));
}

#[test]
fn dev_has_a_folder_in_place_of_the_bucket_and_needs_no_secret_for_it() {
    let files = "[files]\nallow = { shop = 'MayUpload' }\nbucket = 's3://shop/'\nsecret = 'pay'\n";
    let place = |more: &str, for_dev: bool| {
        let manifest = wanted(&format!("{files}{more}"), for_dev).manifest;
        let storage = manifest.deployment.unwrap().files.unwrap();
        format!("{}{} {}", storage.bucket, storage.folder, manifest.machines[0].secrets.len())
    };
    assert_eq!([place("", false), place("", true)], ["s3://shop 1", "uploads 0"]);
    assert_eq!(place("[environments.dev.files]\nbucket = 's3://own'", true), "s3://own 1");
    for (old, new, why) in [("'pay'", "'other'", "the secret other"), ("{ shop", "{ till", "uploads to till")] {
        assert!(file(&files.replace(old, new), None).is_err_and(|error| error.why.contains(why)), "{why}");
    }
}

#[test]
fn the_key_of_a_bucket_is_no_secret_of_the_machines_and_dev_reads_only_its_own() {
    let files = "[files]\nallow.shop = 'MayUpload'\nbucket = 's3://shop'\nsecret_variable = 'KEY'\n";
    let live = wanted(files, false);
    assert!(values(&live).contains(&"$KEY"));
    assert_eq!(live.manifest.machines, wanted("", false).manifest.machines);
    let own_bucket = format!("{files}[environments.dev.files]\nbucket = 's3://own'\n");
    for text in [files, own_bucket.as_str()] {
        assert!(!values(&wanted(text, true)).contains(&"$KEY"), "{text}");
    }
    assert!(values(&wanted(&format!("{own_bucket}secret_variable = 'OWN'"), true)).contains(&"$OWN"));
}

#[test]
fn an_environment_names_its_cluster_in_one_way() {
    let live = file("[environments.live]\nprofile = 'live.toml'", Some("live")).unwrap();
    assert!(live.hosts.is_empty() && live.profile.is_some());

    let text = "name = 'shop'\nprofile = 'live.toml'\nenvironments.test.hosts = ['test:7400']";
    let test = ProjectFile::parse(".".into(), text.to_owned(), Some("test"), &RULES).unwrap();
    assert!(test.hosts.len() == 1 && test.profile.is_none());

    let both = file("[environments.live]\nhosts = ['a:1']\nprofile = 'live.toml'", None).err().unwrap();
    assert!(both.why.contains("both name a cluster"), "{both}");
}

#[test]
fn a_profile_is_no_part_of_the_manifest() {
    assert_eq!(wanted("[environments.dev]\nprofile = 'live.toml'", false).manifest, wanted("", false).manifest);
}
