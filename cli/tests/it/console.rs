//! Tests the page `/console` in a browser.

#![expect(clippy::unwrap_used, reason = "a test panics on errors")]

use crate::backup::start;
use crate::binaries::binary;
use crate::external_tools::{ToolProcess, tool};
use crate::redis::{Redis, execute};
use serde_json::{Value, json};
use shkv_tests::http::Http;
use shkv_tests::{Cluster, Frozen, TIMEOUT, free_port, node_statuses, wait_until};
use std::io::{Read, Write};
use std::net::TcpStream;
use std::process::Command;

/// Key by which WebDriver marks a reference to an element.
const ELEMENT: &str = "element-6066-11e4-a52e-4f735466cecf";

/// A script that returns the texts of the visible buttons.
const BUTTONS: &str =
    "[...document.querySelectorAll('button')].filter(it => it.checkVisibility()).map(it => it.textContent)";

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
        // With port 0, the driver gets a port that is free for IPv6, and exits if a connection has it for IPv4.
        let flag = format!("--port={}", free_port());
        let (running, port) = tokio::task::block_in_place(|| ToolProcess::start(Command::new(driver).arg(flag), sign));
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

    /// Waits for an element. A node has no buttons while its heartbeats are late, for example.
    async fn find(&mut self, css: &str) -> String {
        self.wait_for(&format!("document.querySelector({}) !== null", json!(css))).await;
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

    async fn go_to(&mut self, cluster: &Cluster, view: &str) {
        self.request("url", json!({"url": format!("http://{}/console#{view}", cluster.http())})).await;
    }

    /// Opens the row of a link, and waits until it is shown.
    async fn open_row(&mut self, css: &str) {
        self.click(css).await;
        self.wait_for("document.getElementById('editor').open").await;
    }

    /// Waits until the rows of a table have these texts in their first cells.
    async fn wait_for_table(&mut self, id: &str, expected: Value) {
        let columns = expected[0].as_array().map_or(0, Vec::len);
        let cells = format!("[...row.cells].slice(0, {columns}).map(cell => cell.textContent)");
        let texts = format!("[...document.getElementById('{id}').rows].map(row => {cells})");
        shkv_tests::wait_for(id, async || self.evaluate(&texts).await, |texts| *texts == expected).await;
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
#[ignore = "step browser: needs tools"]
async fn console_shows_cluster_and_edits_rows() {
    let mut page = Browser::open().await;
    let (_data, cluster) = start(&["--shards", "2"]);
    let client = cluster.client().await;
    client.put("city/graz", "AT").await.unwrap();
    client.put("city/<b>bold", "<script>document.title='run'</script>").await.unwrap();
    page.request("url", json!({"url": format!("http://{}/", cluster.http())})).await;
    page.wait_for("document.getElementById('state').className === 'good'").await;
    assert!(page.evaluate("location.pathname").await == "/console", "a browser must be redirected to the console");
    page.wait_for("document.querySelectorAll('#nodes .node').length === 3").await;

    // The page loads no resources from other hosts.
    let elsewhere =
        "performance.getEntriesByType('resource').filter(it => !it.name.startsWith(location.origin)).length";
    assert_eq!(page.evaluate(elsewhere).await, 0);

    // Values are shown as text, not as HTML.
    page.click("#to-data").await;
    page.wait_for_table("rows", json!([["city/"]])).await;
    page.click("#rows a").await;
    page.wait_for_table("rows", json!([["<b>bold"], ["graz"]])).await;
    assert_eq!(page.evaluate("document.title").await, "shkv");
    assert_eq!(page.evaluate("document.querySelectorAll('#rows b, #rows script').length").await, 0);

    // A change is conditional on the version that was shown, so concurrent changes are not overwritten.
    page.open_row("#rows tr:last-child a").await;
    client.put("city/graz", "Austria").await.unwrap();
    page.type_text("#value", "!").await;
    page.click("#save").await;
    page.wait_for("document.getElementById('refused').textContent.includes('Another client')").await;
    page.click("#close").await;
    page.click("#find button").await;
    page.wait_for("[...document.querySelectorAll('#rows td')].some(cell => cell.textContent === 'Austria')").await;
    page.open_row("#rows tr:last-child a").await;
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
    page.open_row("#rows tr:nth-child(1) a").await;
    let shown = "{\n  \"id\": 12345678901234567890,\n  \"of\": [\n    1,\n    {}\n  ]\n}";
    assert_eq!(page.evaluate("document.getElementById('value').value").await, shown);
    page.type_text("#value", "!").await;
    page.click("#save").await;
    page.wait_for("document.getElementById('refused').textContent.includes('JSON')").await;
    page.evaluate("document.getElementById('value').value = '{ \"id\": 12345678901234567891 }'").await;
    page.click("#save").await;
    page.wait_for("!document.getElementById('editor').open").await;
    assert_eq!(
        client.get("form/a").await.unwrap().unwrap().value,
        r#"{"id":12345678901234567891}"#,
        "it stays compact"
    );
    page.open_row("#rows tr:nth-child(2) a").await;
    assert_eq!(page.evaluate("document.getElementById('value').value").await, "ff 00 61 62");
    page.type_text("#value", " 63").await;
    page.click("#save").await;
    page.wait_for("!document.getElementById('editor').open").await;
    assert_eq!(client.get("form/b").await.unwrap().unwrap().value, &b"\xff\x00abc"[..]);
    page.open_row("#rows tr:nth-child(3) a").await;
    page.type_text("#value", "!").await;
    page.click("#save").await;
    page.wait_for("!document.getElementById('editor').open").await;
    let saved = client.get("form/c").with_expiry().await.unwrap().unwrap();
    assert!(saved.expiry.is_some(), "the edited row has lost its expiry");
    let lines = saved.row.value;
    assert!(lines.len() == 9 && lines.windows(2).any(|two| two == b"\r\n"), "{lines:?}");

    // A new row keeps its value when the format is changed before it is saved.
    page.click("#new").await;
    page.type_text("#key", "d\n").await; // appended to the prefix; Enter saves no empty row
    page.type_text("#value", "new").await;
    page.click("#form option[value=hex]").await;
    assert_eq!(page.evaluate("document.getElementById('value').value").await, "6e 65 77");
    page.click("#save").await;
    page.wait_for("!document.getElementById('editor').open").await;
    assert_eq!(client.get("form/d").await.unwrap().unwrap().value, "new");

    // The shard with writes is highlighted.
    page.click("#to-overview").await;
    page.click("details summary").await;
    let busy = "document.querySelector('#shards .busy')";
    wait_until("a shard is highlighted", async || {
        client.put("busy", "x").await.unwrap();
        !page.evaluate(busy).await.is_null()
    })
    .await;

    // Draining a node requires confirmation, and can be undone.
    page.wait_for("document.querySelector('#nodes .node:last-child button')").await;
    page.click("#nodes .node:last-child button").await;
    let question = page.http.get(&format!("{}/alert/text", page.session)).await.expect(200);
    assert!(question["value"].as_str().unwrap().contains("move to other nodes"), "{question}");
    page.request("alert/accept", json!({})).await;
    page.wait_for("document.querySelector('#nodes .node:last-child')?.innerText.includes('draining')").await;
    page.wait_for("document.querySelector('#nodes .node:last-child button')?.textContent === 'Undo drain'").await;
    page.click("#nodes .node:last-child button").await;
    page.request("alert/accept", json!({})).await;
    page.wait_for("document.querySelector('#nodes .node:last-child button')?.textContent === 'Drain'").await;

    // A narrow window needs no horizontal scrolling.
    page.request("window/rect", json!({"width": 500, "height": 900})).await;
    for view in ["overview", "data", "keyspaces"] {
        page.click(&format!("#to-{view}")).await;
        page.wait_for(&format!("!document.getElementById('{view}').hidden")).await;
        page.wait_for("document.documentElement.scrollWidth <= document.documentElement.clientWidth").await;
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "step browser: needs tools"]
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
    page.go_to(&cluster, "data").await;
    let names = [r#""\nada""#, ".", "..", r#""a\r\nda""#, "a/", r#""a0\xff""#, "ada"];
    page.wait_for_table("rows", json!(names.map(|name| [name]))).await;
    for key in keys {
        let encoded: String = key.iter().map(|byte| format!("%{byte:02x}")).collect();
        for is_delete in [false, true] {
            page.go_to(&cluster, &format!("data?key={encoded}")).await;
            page.wait_for("document.getElementById('editor').open").await;
            if is_delete {
                page.click("#delete").await;
                page.request("alert/accept", json!({})).await;
            } else {
                page.type_text("#value", " 21").await; // hexadecimal, because a text area would change the line ends
                page.click("#save").await;
            }
            page.wait_for("!location.hash.includes('key=')").await;
            let saved = client.get(key).with_expiry().await.unwrap();
            let saved = saved.map(|saved| (saved.row.value, saved.expiry.is_some()));
            assert_eq!(saved, (!is_delete).then(|| ("\none\r\n\0!".into(), true)), "{key:?}");
        }
    }
    assert_eq!(client.get("ada").await.unwrap().unwrap().value, "good");
}

/// The page loads quickly because it is small and needs no other file. The time itself depends on the browser's machine.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "step browser: needs tools"]
async fn console_loads_in_one_response() {
    let mut page = Browser::open().await;
    let (_data, cluster) = start(&["--shards", "2"]);
    page.request("url", json!({"url": format!("http://{}/", cluster.http())})).await;
    page.wait_for("document.getElementById('state').className === 'good'").await;
    let files = "performance.getEntriesByType('resource').map(it => it.initiatorType)\
                 .filter(type => ['script', 'link', 'css', 'img'].includes(type))";
    assert_eq!(page.evaluate(files).await, json!([]));
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "step browser: needs tools"]
async fn console_accepts_access_token() {
    let mut page = Browser::open().await;
    let folder = tempfile::tempdir().unwrap();
    let secret = folder.path().join("secret");
    let session = Command::new(binary()).arg("secret").output().unwrap();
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
    assert_eq!(page.evaluate(BUTTONS).await, json!([]), "the token cannot change nodes");
    page.click("#to-data").await;
    page.wait_for_table("rows", json!([["graz", "AT"]])).await;
    page.click("#folders a").await;
    page.wait_for("document.getElementById('told').textContent.includes('web')").await;
    assert_eq!(page.evaluate("document.querySelectorAll('#rows tr').length").await, 0, "forbidden rows are shown");
    assert_eq!(page.evaluate(BUTTONS).await, json!(["Show"]));
    page.request("back", json!({})).await;
    page.wait_for_table("rows", json!([["graz"]])).await;
    page.open_row("#rows a").await;
    page.type_text("#value", "!").await;
    page.click("#save").await;
    page.wait_for("!document.getElementById('editor').open").await;
    assert!(run(&["get", "city/graz"]).contains('!'));

    run(&["access", "revoke", "web"]);
    page.wait_for("/token is refused/.test(document.getElementById('state').textContent)").await;
    // The browser has dropped the token by now, and must not show its password dialog in the middle of a poll.
    assert_eq!(page.evaluate("poll().then(poll).then(() => pollError.status)").await, 401);
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "step browser: needs tools"]
async fn console_shows_only_the_start_of_a_long_value() {
    let mut page = Browser::open().await;
    let (_data, cluster) = start(&["--nodes", "1"]);
    let client = cluster.client().await;
    client.put("long", "a line of text\n".repeat(350_000)).await.unwrap();
    client.put("short", "text").await.unwrap();
    page.go_to(&cluster, "").await;
    page.wait_for("document.getElementById('state').className").await;
    page.click("#to-data").await;
    page.wait_for_table("rows", json!([["long"], ["short"]])).await;
    let state = "[value.value.length, value.readOnly, save.hidden, cut.hidden]";
    page.open_row("#rows a").await;
    assert_eq!(page.evaluate(state).await, json!([300_000, true, true, false]));
    page.click("#close").await;
    page.open_row("#rows tr:last-child a").await;
    assert_eq!(page.evaluate(state).await, json!([4, false, false, true]));

    // Only the indented form of this value is too long.
    let list = format!("[{}0]", "0,".repeat(100_000));
    client.put("list", list.clone()).await.unwrap();
    let buttons = "showRow({ ...dataAddress(), key: 'list' }), [save.hidden, document.getElementById('delete').hidden]";
    let while_reading = format!("(location.hash = dataLink({{ ...dataAddress(), key: 'list' }}), {buttons})");
    assert_eq!(page.evaluate(&while_reading).await, json!([true, true]), "the previous row can still be written");
    page.wait_for("!value.hidden").await;
    assert_eq!(page.evaluate(state).await, json!([list.len(), false, false, true]));
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "step browser: needs tools"]
async fn console_shows_a_failover_and_a_server_that_hangs() {
    let mut page = Browser::open().await;
    let (_data, cluster) = start(&["--spawn", "process", "--shards", "1"]);
    page.go_to(&cluster, "overview").await;
    page.wait_for("document.getElementById('state').className === 'good'").await;
    let buttons = json!(["Add a node", "Drain", "Drain", "Drain"]);
    assert_eq!(page.evaluate(BUTTONS).await, buttons, "no node could take the copies of a removed one");
    page.wait_for("document.querySelectorAll('#throughput text').length > 2").await;

    let leader =
        "document.querySelector('.leader[title^=\"shard 1:\"]')?.closest('.node').querySelector('h3').textContent";
    let name = page.wait_for(leader).await;
    let nodes = node_statuses(&cluster.client().await).await;
    let frozen = Frozen::new(&[nodes.iter().find(|node| node.name == name).unwrap().process]);
    page.wait_for(&format!("({leader} ?? {name}) !== {name} && document.querySelector('.unwell') !== null")).await;
    assert_eq!(page.evaluate("document.querySelectorAll('.unwell .leader, .unwell button').length").await, 0);
    page.wait_for("document.getElementById('events').textContent.includes('has taken over')").await;

    // Without a quorum nobody leads, and what leaders report is unknown.
    let second = Frozen::new(&[nodes.iter().find(|node| node.name != name).unwrap().process]);
    page.wait_for("document.querySelectorAll('.unwell').length === 2 && !document.querySelector('#nodes .leader')")
        .await;
    page.click("#to-keyspaces").await;
    page.wait_for("document.querySelector('#keyspace-rows td:nth-child(8)')?.textContent === '–'").await;
    page.click("#to-overview").await;
    drop((frozen, second));
    page.wait_for("document.getElementById('state').className === 'good'").await;

    let frozen = Frozen::new(&[cluster.pid()]);
    page.wait_for("document.querySelector('#state.bad')?.textContent.includes('The figures are from')").await;
    page.wait_for(&format!("{BUTTONS}.length === 0")).await;
    drop(frozen);
    page.wait_for("document.getElementById('state').className === 'good'").await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "step browser: needs tools"]
async fn console_shows_folders_and_items_of_collections() {
    let mut page = Browser::open().await;
    let (_data, cluster) = start(&["--nodes", "1", "--redis", "127.0.0.1:0"]);
    let mut redis = Redis::connect(&cluster);
    for command in ["HSET app:user name <i>Ada", "XADD app:log 1-2 f v g w", "SET app:token t EX 8640000", "SET top 1"]
    {
        execute(&mut redis, command);
    }
    let client = cluster.client().await;
    (0..1_000).fold(client.batch(), |batch, number| batch.put(format!("many/{number:03}"), "v")).await.unwrap();

    page.go_to(&cluster, "overview").await;
    page.wait_for("document.getElementById('service').textContent.includes('Redis 1 client, 0 commands/s')").await;
    page.go_to(&cluster, "data").await;
    page.wait_for_table("rows", json!([["app:"], ["many/"], ["top"]])).await;
    page.go_to(&cluster, "data?prefix=app:").await;
    let rows =
        [["log", "Redis stream with 1 item", ""], ["token", "t", "in 100 d"], ["user", "Redis hash with 1 item", ""]];
    page.wait_for_table("rows", json!(rows)).await;
    page.open_row("#rows tr:last-child a").await;
    page.wait_for_table("items", json!([["field", "value"], ["name", "<i>Ada"]])).await;
    page.go_to(&cluster, "data?key=app:log").await;
    page.wait_for_table("items", json!([["id", "fields"], ["1-2", "f = v\ng = w"]])).await;
    assert_eq!(page.evaluate("document.getElementById('save').hidden").await, true);

    execute(&mut redis, &format!("RPUSH app:long short {}", "x".repeat(1_000_000)));
    page.go_to(&cluster, "data?key=app:long").await;
    page.wait_for("/^short$/.test(items.rows[1]?.cells[1].textContent)").await;
    assert_eq!(page.evaluate("/^x{150000} … [(].+ more[)]$/.test(items.rows[2].cells[1].textContent)").await, true);

    page.go_to(&cluster, "data?prefix=many/").await;
    page.wait_for("document.querySelectorAll('#rows tr').length === 50").await;
    page.click("#more").await;
    page.wait_for_table("rows", (0..100).map(|number| json!([format!("{number:03}")])).collect()).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "step browser: needs tools"]
async fn console_creates_a_keyspace_and_shows_its_past() {
    let mut page = Browser::open().await;
    let (_data, cluster) = start(&["--shards", "1"]);
    page.go_to(&cluster, "keyspaces").await;
    page.wait_for("!document.getElementById('create').hidden").await;
    page.type_text("#history", "10").await;
    page.type_text("#shard-count", "2").await;
    page.type_text("#name", "notes\u{e007}").await; // Enter
    page.wait_for_table("keyspace-rows", json!([["default", "1", "3"], ["notes", "2", "3"]])).await;

    let notes = cluster.client().await.keyspace("notes").await.unwrap();
    notes.put("note", "first").await.unwrap();
    // The history has a moment for about each second.
    let mut at = Value::Null;
    wait_until("the history has the row", async || {
        at = page.evaluate("Date.now()").await;
        let past = json!({"keyspaces": ["notes"], "as_of_ms": at});
        let mut http = Http::new(cluster.http());
        let taken = http.json("POST", "/v1/snapshots", &past).await.json();
        let path = format!("/v1/kv/notes/note?snapshot={}", taken["id"].as_str().unwrap_or_default());
        http.get(&path).await.status == 200
    })
    .await;
    notes.put("note", "second").await.unwrap();
    page.click("#keyspace-rows tr:last-child a").await;
    page.wait_for_table("rows", json!([["note", "second"]])).await;
    page.wait_for("!document.getElementById('past').hidden").await;
    page.go_to(&cluster, &format!("data?keyspace=notes&at={at}")).await;
    page.wait_for_table("rows", json!([["note", "first"]])).await;
    page.open_row("#rows a").await;
    assert_eq!(page.evaluate("document.getElementById('value').value").await, "first");
    assert_eq!(page.evaluate(BUTTONS).await, json!(["Show", "Close"]), "the past cannot be changed");
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "step browser: needs tools"]
async fn console_lists_previews_under_a_prefix() {
    let mut page = Browser::open().await;
    let (data, cluster) = start(&["--nodes", "1", "--shards", "1"]);
    let client = cluster.client().await;
    client.put("big/bytes", [&[b'a'; 200_000][..], &[255]].concat()).await.unwrap();
    client.put("big/text", format!("a{}", "ü".repeat(100_000))).await.unwrap();
    let addr = shkv_tests::free_addr();
    let folders = ["client_body", "proxy", "fastcgi", "uwsgi", "scgi"].map(|name| format!("{name}_temp_path {name};"));
    let config = format!(
        "daemon off; master_process off; pid pid; error_log /dev/stdout notice; events {{}}
         http {{ access_log off; {} server {{ listen {addr}; location /shkv/ {{ proxy_pass http://{}/; }} }} }}",
        folders.concat(),
        cluster.http()
    );
    std::fs::write(data.path().join("nginx.conf"), config).unwrap();
    let mut nginx = Command::new("/usr/sbin/nginx");
    let _nginx = ToolProcess::start(nginx.args(["-c", "nginx.conf", "-e", "stderr", "-p"]).arg(data.path()), "nginx/");

    page.request("url", json!({"url": format!("http://{addr}/shkv/#data?keyspace=default&prefix=big/")})).await;
    page.wait_for_table("rows", json!([["bytes"], ["text"]])).await;
    page.wait_for("/195.*not text[^]*aüü/.test(document.getElementById('rows').innerText)").await;
    let large =
        "performance.getEntriesByType('resource').filter(it => /big/.test(it.name) && it.decodedBodySize > 2000)";
    assert_eq!(page.evaluate(large).await, json!([]));
    page.click("#new").await;
    page.type_text("#key", "..//a").await;
    page.click("#save").await;
    page.wait_for("!document.getElementById('editor').open").await;
    assert!(client.get("big/..//a").await.unwrap().is_some());
}
