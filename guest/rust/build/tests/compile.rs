//! Tests the generation of code from .proto files, and its errors.

use std::{fs, path::Path};

use prost::Message as _;
use prost_types::{FileDescriptorProto, FileDescriptorSet};
use telegraft_guest_build::Builder;

/// Generates the code for the text `proto` in a file `test.proto`. Returns the error's text if that fails.
fn generate(proto: &str) -> Result<String, String> {
    let folder = tempfile::tempdir().unwrap();
    let file = folder.path().join("test.proto");
    fs::write(&file, proto).unwrap();
    compile(folder.path(), Builder::new().out(folder.path()), &file)
}

fn compile(folder: &Path, builder: Builder, file: &Path) -> Result<String, String> {
    builder.compile(&[file]).map_err(|error| format!("{error:?}"))?;
    Ok(fs::read_to_string(folder.join("test.v1.rs")).unwrap())
}

fn error(proto: &str) -> String {
    generate(proto).expect_err("an error")
}

const HEAD: &str = "syntax = \"proto3\"; package test.v1; message Ask { string a = 1; } message Reply { bytes b = 1; }";

#[test]
fn a_service_becomes_a_trait_and_a_dispatch_by_full_method_name() {
    let rust = generate(&format!(
        "{HEAD} // What tests ask.
        service Tests {{
            // Changes something.
            rpc DoIt(Ask) returns (Reply);
            rpc Match(Ask) returns (Reply) {{ option idempotency_level = IDEMPOTENT; }}
            rpc ReadIt(Ask) returns (Reply) {{ option idempotency_level = NO_SIDE_EFFECTS; }}
        }}"
    ))
    .unwrap();
    for line in [
        "pub trait Tests {",
        "/// Changes something.",
        "fn do_it(command: &::telegraft_guest::Command<'_>, request: Ask)",
        // One method is a Rust keyword, and an idempotent method is still a write.
        "fn r#match(command: &::telegraft_guest::Command<'_>, request: Ask)",
        "fn read_it(query: &::telegraft_guest::Query<'_>, request: Ask)",
        "pub struct TestsService;",
        "\"test.v1.Tests/DoIt\" => {",
        "::telegraft_guest::answer(request, |request| M_::do_it(command, request))",
        "pub const DO_IT: ::telegraft_guest::Method<'static, Ask, Reply> =",
        "::telegraft_guest::answer(request, |request| M_::read_it(query, request))",
        "pub const READ_IT: ::telegraft_guest::Read<Ask, Reply> =",
        "pub const FILE_DESCRIPTOR_SET: &[u8] = include_bytes!(concat!(env!(\"OUT_DIR\"), \"/telegraft-descriptors.bin\"));",
        "pub b: ::telegraft_guest::prost::alloc::vec::Vec<u8>,",
    ] {
        assert!(rust.contains(line), "{line} is not in:\n{rust}");
    }
    let apply = rust.split("fn apply(").nth(1).unwrap().split("fn query(").next().unwrap();
    assert!(!apply.contains("ReadIt"), "{rust}");
    // A module without streams must not contain their code.
    assert!(!rust.contains("ON_STREAM"), "{rust}");
}

#[test]
fn imports_are_found_and_their_services_can_only_be_called() {
    let folder = tempfile::tempdir().unwrap();
    let at = |name: &str| folder.path().join(name);
    fs::create_dir(at("test")).unwrap();
    fs::write(
        at("test/shared.proto"),
        "syntax = \"proto3\"; package test.v1; message Ask {} message TakenService {}
         service Other { rpc A(Ask) returns (stream Ask); rpc B(Ask) returns (Ask); rpc b(Ask) returns (Ask); }
         service Taken { rpc A(Ask) returns (Ask); }",
    )
    .unwrap();
    fs::write(
        at("test/own.proto"),
        "syntax = \"proto3\"; package test.v1; import \"test/shared.proto\";
         service Own { rpc A(Ask) returns (Ask); }",
    )
    .unwrap();
    let builder = || Builder::new().include(folder.path()).out(folder.path());
    let rust = compile(folder.path(), builder(), &at("test/own.proto")).unwrap();
    assert!(rust.contains("pub trait Own") && rust.contains("pub struct Ask"), "{rust}");
    let others: Vec<&str> = rust.split('"').filter(|part| part.starts_with("test.v1.")).collect();
    assert_eq!(others, ["test.v1.Other/B", "test.v1.Own/A", "test.v1.Own/A"]);
    assert!(rust.contains("pub struct OtherService;") && !rust.contains("trait Other"), "{rust}");
    let all = builder().describe_all(&[at("test/own.proto")]).unwrap();
    assert_eq!(FileDescriptorSet::decode(all.as_slice()).unwrap().file[0].service.len(), 2);
    // They are not described, because no client could call them.
    let described = builder().describe(&[at("test/own.proto")]).unwrap();
    assert_eq!(described, fs::read(at("telegraft-descriptors.bin")).unwrap());
    let files = FileDescriptorSet::decode(described.as_slice()).unwrap().file;
    let services = |file: &FileDescriptorProto| file.service.iter().map(|service| service.name().to_owned()).collect();
    let found: Vec<(&str, Vec<String>)> = files.iter().map(|file| (file.name(), services(file))).collect();
    assert_eq!(found, [("test/shared.proto", vec![]), ("test/own.proto", vec!["Own".to_owned()])]);
    // The path is relative to the import folder, as in an import.
    compile(folder.path(), builder(), Path::new("test/own.proto")).unwrap();
}

#[test]
fn options_that_a_file_defines_itself_are_described() {
    let folder = tempfile::tempdir().unwrap();
    let file = folder.path().join("test.proto");
    let options =
        "import \"google/protobuf/descriptor.proto\"; extend google.protobuf.MethodOptions { string role = 50001; }";
    let service = "service Tests { rpc A(Ask) returns (Reply) { option (role) = \"nurse\"; } }";
    fs::write(&file, format!("{HEAD} {options} {service}")).unwrap();
    let described = Builder::new().describe(&[&file]).unwrap();
    // Field 50001 of wire type 2, five bytes.
    let option = [0x8a, 0xb5, 0x18, 5, b'n', b'u', b'r', b's', b'e'];
    assert!(described.windows(option.len()).any(|bytes| bytes == option));
}

/// In Python and JavaScript, extensions are read through the descriptors; prost's messages would drop them.
#[test]
fn an_extended_message_is_described_and_refused_for_rust() {
    let proto = |extension: &str| {
        format!(
            "syntax = \"proto2\"; package test.v1;
             message Ask {{ optional string a = 1; extensions 100 to 199; }}
             message Reply {{ required string b = 1; }}
             {extension}
             service Tests {{ rpc A(Ask) returns (Reply); }}"
        )
    };
    let own = "extend Ask { optional string c = 100; }";
    let nested = "message D { extend Ask { optional string c = 100; } }";
    for extension in [own, nested] {
        let text = error(&proto(extension));
        assert!(text.contains("test.proto: the field c extends the message test.v1.Ask: "), "{text}");
    }
    let rust = generate(&proto("")).unwrap();
    assert!(rust.contains("pub a: ::core::option::Option<") && rust.contains("pub trait Tests"), "{rust}");

    let folder = tempfile::tempdir().unwrap();
    let file = folder.path().join("test.proto");
    fs::write(&file, proto(own)).unwrap();
    let described = Builder::new().describe(&[&file]).unwrap();
    let files = FileDescriptorSet::decode(described.as_slice()).unwrap().file;
    let extensions: Vec<_> = files[0].extension.iter().map(|field| (field.name(), field.extendee())).collect();
    assert_eq!(extensions, [("c", ".test.v1.Ask")]);
    assert_eq!(files[0].message_type[0].extension_range.len(), 1);
}

/// JavaScript's library and the host's command line would not find the extensions in such a message.
#[test]
fn a_message_set_is_refused_in_every_language() {
    let proto = |set: &str| {
        format!(
            "syntax = \"proto2\"; package test.v1; {set}
             message Ask {{ optional string a = 1; }} service Tests {{ rpc A(Ask) returns (Ask); }}"
        )
    };
    let set = "message Set { option message_set_wire_format = true; extensions 4 to max; }";
    for set in [set.to_owned(), format!("message Outer {{ {set} }}")] {
        let folder = tempfile::tempdir().unwrap();
        let file = folder.path().join("test.proto");
        fs::write(&file, proto(&set)).unwrap();
        let described = format!("{:?}", Builder::new().describe(&[&file]).unwrap_err());
        for text in [described, error(&proto(&set))] {
            assert!(text.contains("test.proto: the message Set has the option message_set_wire_format"), "{text}");
        }
    }
    generate(&proto("message Set { option message_set_wire_format = false; }")).unwrap();
}

#[test]
fn the_code_has_the_name_of_the_package_as_it_is_written() {
    for package in ["Odd_Pkg.V1", "google.type", "a", "self.crate"] {
        let folder = tempfile::tempdir().unwrap();
        let file = folder.path().join("test.proto");
        let text =
            format!("syntax = \"proto3\"; package {package}; message A {{}} service S {{ rpc B(A) returns (A); }}");
        fs::write(&file, text).unwrap();
        Builder::new().out(folder.path()).compile(&[&file]).unwrap();
        let rust = fs::read_to_string(folder.path().join(format!("{package}.rs"))).unwrap();
        assert!(rust.contains("pub trait S") && rust.contains(&format!("\"{package}.S/B\"")), "{rust}");
    }
}

#[test]
fn editions_are_refused_with_what_to_write() {
    let rest = "package test.v1; message Ask {} service Tests { rpc A(Ask) returns (Ask); }";
    for head in ["edition = \"2023\";", "// Ours.\n/* edition */\n  edition\n= \"2024\";"] {
        let text = error(&format!("{head} {rest}"));
        assert!(text.contains("test.proto: editions are not supported: write `syntax = \"proto3\";`"), "{text}");
    }
    let text = error("// edition = \"2023\";\nsyntax = \"proto3\"; message edition {} =");
    assert!(!text.contains("editions"), "{text}");
}

#[test]
fn a_stream_that_is_no_subscription_runs_in_steps() {
    let messages = "message From { string after = 1; string position = 2; }
        message Many { repeated string after = 1; uint64 position = 2; }";
    for signature in [
        "(stream Ask) returns (Reply)",
        "(stream From) returns (stream From)",
        "(Ask) returns (stream From)",
        "(Many) returns (stream From)",
        "(From) returns (stream Many)",
    ] {
        let rust = generate(&format!("{HEAD} {messages} service Tests {{ rpc Match{signature}; }}")).unwrap();
        let rust: String = rust.split_whitespace().collect();
        for part in [
            "fnr#match(command:&::telegraft_guest::Command<'_>,stream:&mut::telegraft_guest::Responder<",
            "fnpoll_match(query:&::telegraft_guest::Query<'_>,stream:",
            "pubconstMATCH:::telegraft_guest::StreamingMethod<",
        ] {
            assert!(rust.contains(part), "{part} is not in:\n{rust}");
        }
        assert_eq!(rust.contains("fnend_match(command:"), signature.starts_with("(stream"), "{rust}");
    }
}

#[test]
fn a_method_cannot_have_the_name_of_a_function_of_a_stream() {
    let proto = |signature: &str, other: &str| {
        format!("{HEAD} service Tests {{ rpc {other}(Ask) returns (Reply); rpc Watch{signature}; }}")
    };
    for other in ["EndWatch", "PollWatch"] {
        let text = error(&proto("(stream Ask) returns (Reply)", other));
        assert!(text.contains("the stream Watch of test.v1.Tests") && text.contains(other), "{text}");
    }
    generate(&proto("(Ask) returns (stream Reply)", "EndWatch")).unwrap();
    generate(&proto("(Ask) returns (Reply)", "PollWatch")).unwrap();
}

#[test]
fn only_a_read_can_be_marked_as_linearizable() {
    let proto = |options: &str| {
        format!(
            "{HEAD} import \"google/protobuf/descriptor.proto\";
             extend google.protobuf.MethodOptions {{ bool telegraft_linearizable = 50123; }}
             service Tests {{ rpc A(Ask) returns (Reply) {{ {options} }} }}"
        )
    };
    let text = error(&proto("option (telegraft_linearizable) = true;"));
    assert!(text.contains("test.v1.Tests/A has the option telegraft_linearizable, which is only for reads"), "{text}");
    let subscription = proto("option (telegraft_linearizable) = true; option idempotency_level = NO_SIDE_EFFECTS;")
        .replace("(Ask) returns (Reply)", "(Item) returns (stream Item)");
    let text = error(&format!("{subscription} message Item {{ string after = 1; string position = 2; }}"));
    assert!(text.contains("the subscription test.v1.Tests/A has the option telegraft_linearizable"), "{text}");
    generate(&proto("option (telegraft_linearizable) = false;")).unwrap();
    generate(&proto("option (telegraft_linearizable) = true; option idempotency_level = NO_SIDE_EFFECTS;")).unwrap();
}

#[test]
fn a_subscription_becomes_a_read_that_selects_and_a_constant_that_emits() {
    let rust = generate(&format!(
        "{HEAD} message From {{ string after = 3; message Item {{ string position = 7; }} }}
        service Tests {{ rpc WatchAll(From) returns (stream From.Item); }}"
    ))
    .unwrap();
    let rust: String = rust.split_whitespace().collect();
    for part in [
        "fnwatch_all(query:&::telegraft_guest::Query<'_>,request:From)->::core::result::Result<::telegraft_guest::Selection,",
        "pubconstWATCH_ALL:::telegraft_guest::Stream<From,from::Item>=",
        "Stream::new(\"test.v1.Tests/WatchAll\",3,7)",
        "M_::watch_all(query,request)",
    ] {
        assert!(rust.contains(part), "{part} is not in:\n{rust}");
    }
}

#[test]
fn missing_parts_are_named() {
    assert!(error(HEAD).contains("test.proto: there is no service"), "{}", error(HEAD));
    let text = error("syntax = \"proto3\"; message A {} service S { rpc A1(A) returns (A); }");
    assert!(text.contains("test.proto: there is no package"), "{text}");
    let text = error(&format!("{HEAD} service Tests {{}}"));
    assert!(text.contains("test.v1.Tests has no rpc"), "{text}");
    let text = error(&format!("{HEAD} service Tests {{ rpc A(Ask) returns (Reply); rpc a(Ask) returns (Reply); }}"));
    assert!(text.contains("the methods A and a of test.v1.Tests"), "{text}");
    let text = error(&format!("{HEAD} message TestsService {{}} service Tests {{ rpc A(Ask) returns (Reply); }}"));
    assert!(text.contains("the message TestsService"), "{text}");

    let folder = tempfile::tempdir().unwrap();
    let missing = compile(folder.path(), Builder::new().out(folder.path()), &folder.path().join("poll.proto"));
    assert!(missing.unwrap_err().ends_with("relative to the folder of the package's Cargo.toml"));
}

#[test]
fn syntax_errors_have_a_position() {
    let text = error("syntax = \"proto3\";\npackage test.v1;\nservice Tests { rpc A(Asks) returns (Reply); }");
    assert!(text.contains("test.proto:3:") && text.contains("Asks"), "{text}");
    let text = error("syntax = \"proto3\";\npackage test.v1;\nservice Tests { rpc }");
    assert!(text.contains("test.proto:3:") && text.contains('}'), "{text}");
    let text = error("syntax = \"proto3\";\npackage test.v1;\nservice");
    assert!(text.contains("test.proto: ") && text.contains("end of file"), "{text}");
}
