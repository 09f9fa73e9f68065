//! What browsers and identity providers send during a sign-in. An input is read as a provider's JSON, and as the lines
//! of a request: its target, its cookies and its origin. It is also read as a project's encoded rules.
#![no_main]

use libfuzzer_sys::fuzz_target;
use prost::Message as _;
use serde_json::Value;
use telegraft_proto::v1::SignInRules;
use telegraft_server::sign_in::{browser, provider::Endpoints, user::User};

const ISSUER: &str = "https://id.test";

fn request(text: &str) -> Option<http::request::Parts> {
    let mut lines = text.lines();
    let request = http::Request::get(lines.next().filter(|target| target.starts_with('/'))?).header("host", "app.test");
    Some(request.header("cookie", lines.next()?).header("origin", lines.next()?).body(()).ok()?.into_parts().0)
}

fuzz_target!(|input: &[u8]| {
    if let Ok(rules) = SignInRules::decode(input) {
        let _ = telegraft_site::sign_in::check(&rules);
        // `check` reaches the providers only if all else is valid.
        for provider in &rules.providers {
            let _ = telegraft_site::sign_in::check_provider(provider);
        }
    }
    let Ok(text) = str::from_utf8(input) else { return };
    if let Ok(json) = serde_json::from_str::<Value>(text) {
        let _ = Endpoints::from_configuration(ISSUER, &json);
        for user in [User::from_claims(ISSUER, &json), User::of_github(&json, &json["emails"])].into_iter().flatten() {
            assert!(telegraft_site::sign_in::is_user_id(&user.id));
            let says_one = json["email_verified"] == "1" || json["xms_edov"] == "1";
            assert!(user.email().is_empty() || says_one || json.to_string().contains("true"));
            let _ = user.chosen_claims(&["email".to_owned(), "a.b".to_owned()]);
        }
    }
    let markup = |text: &str| {
        let page = browser::refusal_page(http::StatusCode::FORBIDDEN, text, text).into_body();
        page.iter().filter(|byte| matches!(byte, b'<' | b'"')).count()
    };
    assert_eq!(markup(text), markup(""));
    let Some(head) = request(text) else { return };
    if browser::login_for_route(&head).is_some() || browser::own_origin(&head).is_ok() {
        assert_eq!(head.headers["origin"], "https://app.test");
    }
    if let Some(asked) = browser::parameter(&head, "return_to")
        && let Ok(path) = browser::return_path(&asked)
    {
        let seen = path.replace(['\t', '\r', '\n'], "").replace('\\', "/");
        assert!(seen.starts_with('/') && !seen.starts_with("//"), "{path}");
    }
});
