//! Tests the page `/console` in a browser.

#![expect(clippy::unwrap_used, reason = "a test panics on errors")]

use crate::backup::start;
use crate::external_tools::{ToolProcess, tool};
use serde_json::{Value, json};
use shkv_tests::http::Http;
use shkv_tests::{TIMEOUT, wait_until};
use std::io::{Read, Write};
use std::net::TcpStream;
use std::process::Command;

/// Key by which WebDriver marks a reference to an element.
const ELEMENT: &str = "element-6066-11e4-a52e-4f735466cecf";

/// A browser window (W3C WebDriver).
struct Browser {
    _driver: ToolProcess,
    port: u16,
    http: Http,
    session: String,
}

impl Browser {
    async fn open() -> Self {
        let driver = tool("chromedriver");
        let sign = "started successfully on port ";
        let (running, port) =
            tokio::task::block_in_place(|| ToolProcess::start(Command::new(driver).arg("--port=0"), sign));
        let mut http = Http::new(format!("127.0.0.1:{port}"));
        let flags = ["--headless=new", "--no-sandbox", "--disable-dev-shm-usage", "--window-size=1100,900"];
        let capabilities = json!({"browserName": "chrome", "goog:chromeOptions": {"args": flags}, "unhandledPromptBehavior": "ignore"});
        let created =
            http.json("POST", "/session", &json!({"capabilities": {"alwaysMatch": capabilities}})).await.expect(200);
        let session = format!("/session/{}", created["value"]["sessionId"].as_str().unwrap());
        Self { _driver: running, port: port.parse().unwrap(), http, session }
    }

    async fn request(&mut self, path: &str, body: Value) -> Value {
        let path = format!("{}/{path}", self.session);
        self.http.json("POST", &path, &body).await.expect(200)["value"].take()
    }

    async fn find(&mut self, css: &str) -> String {
        let found = self.request("element", json!({"using": "css selector", "value": css})).await;
        found[ELEMENT].as_str().unwrap().to_owned()
    }

    async fn click(&mut self, css: &str) {
        let element = self.find(css).await;
        self.request(&format!("element/{element}/click"), json!({})).await;
    }

    async fn type_text(&mut self, css: &str, text: &str) {
        let element = self.find(css).await;
        self.request(&format!("element/{element}/value"), json!({"text": text})).await;
    }

    /// Returns the result of a script on the page.
    async fn evaluate(&mut self, script: &str) -> Value {
        self.request("execute/sync", json!({"script": format!("return {script}"), "args": []})).await
    }

    /// Waits until a script returns a value other than null or false.
    async fn wait_for(&mut self, script: &str) -> Value {
        // The text of the page is read for the message after a timeout.
        let read = async || (self.evaluate(script).await, self.evaluate("document.body.innerText").await);
        shkv_tests::wait_for(script, read, |(found, _)| !matches!(found, Value::Null | Value::Bool(false))).await.0
    }
}

impl Drop for Browser {
    /// Ends the browser, also after a failed test, because its driver would leave it running.
    fn drop(&mut self) {
        let Ok(mut driver) = TcpStream::connect(("127.0.0.1", self.port)) else { return };
        let result = write!(driver, "DELETE {} HTTP/1.1\r\nHost: 127.0.0.1\r\nConnection: close\r\n\r\n", self.session);
        if result.and_then(|()| driver.set_read_timeout(Some(TIMEOUT))).is_ok() {
            let _ = driver.read(&mut [0]); // the response arrives when the browser has ended
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs tools; .ci/run runs it"]
async fn console_shows_cluster_and_edits_rows() {
    let mut page = Browser::open().await;
    let (_data, cluster) = start(&["--shards", "2"]);
    let client = cluster.client().await;
    client.put("city/graz", "AT").await.unwrap();
    client.put("city/<b>bold</b>", "<script>document.title='run'</script>").await.unwrap();
    page.request("url", json!({"url": format!("http://{}/", cluster.http())})).await;
    page.wait_for("document.getElementById('state').className === 'good'").await;
    assert!(page.evaluate("location.pathname").await == "/console", "a browser must be redirected to the console");
    page.wait_for("document.querySelectorAll('#nodes tr').length === 3").await;

    // The page loads no resources from other hosts.
    let elsewhere =
        "performance.getEntriesByType('resource').filter(it => !it.name.startsWith(location.origin)).length";
    assert_eq!(page.evaluate(elsewhere).await, 0);

    // Values are shown as text, not as HTML.
    page.type_text("#prefix", "city/").await;
    page.click("#find button").await;
    page.wait_for("document.querySelectorAll('#rows tr').length === 2").await;
    assert_eq!(page.evaluate("document.title").await, "shkv");
    assert_eq!(page.evaluate("document.querySelectorAll('#rows b, #rows script').length").await, 0);

    // A change is conditional on the version that was shown, so concurrent changes are not overwritten.
    page.click("#rows tr:last-child button").await;
    client.put("city/graz", "Austria").await.unwrap();
    page.type_text("#value", "!").await;
    page.click("#save").await;
    page.wait_for("document.getElementById('refused').textContent.includes('Another client')").await;
    page.click("#close").await;
    page.click("#find button").await;
    page.wait_for("[...document.querySelectorAll('#rows td')].some(cell => cell.textContent === 'Austria')").await;
    page.click("#rows tr:last-child button").await;
    page.type_text("#value", "!").await;
    page.click("#save").await;
    page.wait_for("!document.getElementById('editor').open").await;
    let row = client.get("city/graz").await.unwrap().unwrap();
    assert!(row.value == "Austria!" || row.value == "!Austria", "the cursor is at one end of the text: {row:?}");

    // A value can be edited as text, JSON and hexadecimal. Parts that were not edited stay the same.
    client.put("form/a", "{\"id\":12345678901234567890,\"of\":[1,{}]}").await.unwrap();
    client.put("form/b", &b"\xff\x00ab"[..]).await.unwrap();
    client.put("form/c", "one\r\ntwo").ttl(TIMEOUT * 10).await.unwrap();
    page.evaluate("document.getElementById('prefix').value = 'form/'").await;
    page.click("#find button").await;
    page.wait_for("document.querySelectorAll('#rows tr').length === 3").await;
    page.click("#rows tr:nth-child(1) button").await;
    page.click("#form option[value=json]").await;
    let shown = "{\n  \"id\": 12345678901234567890,\n  \"of\": [\n    1,\n    {}\n  ]\n}";
    assert_eq!(page.evaluate("document.getElementById('value').value").await, shown);
    page.type_text("#value", "!").await;
    page.click("#save").await;
    page.wait_for("document.getElementById('refused').textContent.includes('JSON')").await;
    page.click("#close").await;
    page.click("#rows tr:nth-child(2) button").await;
    assert_eq!(page.evaluate("document.getElementById('value').value").await, "ff 00 61 62");
    page.type_text("#value", " 63").await;
    page.click("#save").await;
    page.wait_for("!document.getElementById('editor').open").await;
    assert_eq!(client.get("form/b").await.unwrap().unwrap().value, &b"\xff\x00abc"[..]);
    page.click("#rows tr:nth-child(3) button").await;
    page.type_text("#value", "!").await;
    page.click("#save").await;
    page.wait_for("!document.getElementById('editor').open").await;
    let saved = client.get("form/c").with_expiry().await.unwrap().unwrap();
    assert!(saved.expiry.is_some(), "the edited row has lost its expiry");
    let lines = saved.row.value;
    assert!(lines.len() == 9 && lines.windows(2).any(|two| two == b"\r\n"), "{lines:?}");

    // A new row keeps its value when the format is changed before it is saved.
    page.click("#new").await;
    page.type_text("#key", "d").await; // appended to the prefix
    page.type_text("#value", "new").await;
    page.click("#form option[value=hex]").await;
    assert_eq!(page.evaluate("document.getElementById('value').value").await, "6e 65 77");
    page.click("#save").await;
    page.wait_for("!document.getElementById('editor').open").await;
    assert_eq!(client.get("form/d").await.unwrap().unwrap().value, "new");

    // The shard with writes is highlighted.
    page.click("details summary").await;
    let busy = "document.querySelector('#shards .busy')";
    wait_until("a shard is highlighted", async || {
        client.put("busy", "x").await.unwrap();
        !page.evaluate(busy).await.is_null()
    })
    .await;

    // Draining a node requires confirmation, and can be undone.
    page.wait_for("document.querySelector('#nodes tr:last-child button')").await;
    page.click("#nodes tr:last-child button").await;
    let question = page.http.get(&format!("{}/alert/text", page.session)).await.expect(200);
    assert!(question["value"].as_str().unwrap().contains("move to other nodes"), "{question}");
    page.request("alert/accept", json!({})).await;
    page.wait_for("document.querySelector('#nodes tr:last-child').innerText.includes('draining')").await;
    page.wait_for("document.querySelector('#nodes tr:last-child button').textContent === 'Undo drain'").await;
    page.click("#nodes tr:last-child button").await;
    page.request("alert/accept", json!({})).await;
    page.wait_for("document.querySelector('#nodes tr:last-child button').textContent === 'Drain'").await;

    // A narrow window needs no horizontal scrolling.
    page.request("window/rect", json!({"width": 500, "height": 900})).await;
    page.wait_for("document.documentElement.scrollWidth <= document.documentElement.clientWidth").await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs tools; .ci/run runs it"]
async fn console_changes_only_the_opened_row() {
    let mut page = Browser::open().await;
    let (_data, cluster) = start(&["--nodes", "1", "--shards", "1"]);
    let client = cluster.client().await;
    // Keys that a text field or a URL changes, in key order. The row "ada" follows them, and must not change.
    let keys: [&[u8]; 6] = [b"\nada", b".", b"..", b"a\r\nda", b"a/../ada", b"a0\xff"];
    for key in keys {
        client.put(key, "\none\r\n\0").ttl(TIMEOUT * 10).await.unwrap();
    }
    client.put("ada", "good").await.unwrap();
    page.request("url", json!({"url": format!("http://{}/console", cluster.http())})).await;
    page.wait_for("document.querySelectorAll('#rows tr').length === 7").await;
    assert_eq!(page.evaluate("document.querySelector('#rows button').textContent").await, r#""\nada""#);
    let first_version = "document.querySelector('#rows td:last-child').textContent";
    for (done, key) in keys.into_iter().enumerate() {
        let version = page.evaluate(first_version).await;
        page.click("#rows button").await;
        page.type_text("#value", " 21").await; // hexadecimal, because a text area would change the line ends
        page.click("#save").await;
        page.wait_for(&format!("{first_version} !== {version}")).await;
        let saved = client.get(key).with_expiry().await.unwrap().unwrap();
        assert!(saved.row.value == "\none\r\n\0!" && saved.expiry.is_some(), "{key:?}: {saved:?}");

        page.click("#rows button").await;
        page.click("#delete").await;
        page.request("alert/accept", json!({})).await;
        page.wait_for(&format!("document.querySelectorAll('#rows tr').length === {}", keys.len() - done)).await;
        assert!(client.get(key).await.unwrap().is_none(), "{key:?}");
    }
    assert_eq!(client.get("ada").await.unwrap().unwrap().value, "good");
}

/// The page loads quickly because it is small and needs no other file. The time itself depends on the browser's machine.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs tools; .ci/run runs it"]
async fn console_loads_in_one_small_response() {
    let mut page = Browser::open().await;
    let (_data, cluster) = start(&["--shards", "2"]);
    page.request("url", json!({"url": format!("http://{}/", cluster.http())})).await;
    page.wait_for("document.getElementById('state').className === 'good'").await;
    let files = "performance.getEntriesByType('resource').map(it => it.initiatorType)\
                 .filter(type => ['script', 'link', 'css', 'img'].includes(type))";
    assert_eq!(page.evaluate(files).await, json!([]));
    let bytes = page.evaluate("performance.getEntriesByType('navigation')[0].decodedBodySize").await;
    assert!(bytes.as_u64().is_some_and(|bytes| (1..64 << 10).contains(&bytes)), "{bytes}");
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs tools; .ci/run runs it"]
async fn console_accepts_access_token() {
    let mut page = Browser::open().await;
    let folder = tempfile::tempdir().unwrap();
    let secret = folder.path().join("secret");
    let session = Command::new(env!("CARGO_BIN_EXE_shkv")).arg("secret").output().unwrap();
    std::fs::write(&secret, session.stdout).unwrap();
    let (_data, cluster) = start(&["--secret-file", secret.to_str().unwrap()]);
    let run = |args: &[&str]| {
        let output = cluster.command(args).args(["--secret-file", secret.to_str().unwrap()]).output().unwrap();
        assert!(output.status.success(), "{args:?}: {}", String::from_utf8_lossy(&output.stderr));
        String::from_utf8(output.stdout).unwrap().trim().to_owned()
    };
    run(&["put", "city/graz", "AT"]);
    run(&["put", "secret", "x"]);
    let token = run(&["access", "create", "web", "--write", "default/city/"]);
    page.request("url", json!({"url": format!("http://shkv:{token}@{}/console", cluster.http())})).await;
    page.wait_for("document.getElementById('state').className === 'good'").await;
    page.wait_for("document.getElementById('told').textContent !== ''").await;
    assert_eq!(page.evaluate("document.querySelectorAll('#rows tr').length").await, 0, "forbidden rows are shown");
    page.type_text("#prefix", "city/").await;
    page.click("#find button").await;
    page.wait_for("document.querySelectorAll('#rows tr').length === 1").await;
    page.click("#rows button").await;
    page.type_text("#value", "!").await;
    page.click("#save").await;
    page.wait_for("!document.getElementById('editor').open").await;
    assert!(run(&["get", "city/graz"]).contains('!'));
}
