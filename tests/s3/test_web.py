"""The requests of browsers and web frameworks: forms, CORS and unusual headers."""

import json
import queue
import subprocess
import threading
from collections.abc import Callable
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from urllib.parse import quote
from xml.etree import ElementTree

import pytest
from harness import (
    DEADLINE,
    MIB,
    Bucket,
    Gateway,
    Key,
    begin,
    contents,
    etag,
    send,
    sign,
)
from urllib3 import encode_multipart_formdata


def post(form: dict, data: bytes, cut: int | None = None, **changed: str) -> int:
    body, kind = encode_multipart_formdata({**form["fields"], **changed, "file": ("größe +1.bin", data)})
    return send("POST", form["url"], {"Content-Type": kind}, body[:cut])[0]


@pytest.mark.gate
@pytest.mark.parametrize("version", ["s3", "s3v4"])
def test_a_form_stores_only_what_its_policy_allows(version: str, bucket: Bucket, gateway: Gateway, key: Key) -> None:
    def presign(key: Key, seconds: int = 600) -> dict:
        fields = {"acl": "public-read", "x-amz-meta-a": "b", "Content-Disposition": "inline; filename=ü"}
        conditions = [["content-length-range", 2, 2 * MIB], *({name: value} for name, value in fields.items())]
        client = gateway.client(key, signature_version=version)
        return client.generate_presigned_post(bucket.name, "in/${filename}", fields, conditions, seconds)

    form, data = presign(key), contents(2 * MIB)
    assert [post(form, b"1"), post(form, data + b"1"), post(form, data, cut=MIB)] == [400] * 3
    for other, changed in (
        (form, {"key": "out/a"}),
        (form, {"acl": "private"}),
        (form, {"Content-Type": "text/html"}),
        ({**form, "fields": {"key": "in/a"}}, {}),
        (presign(key, -5), {}),
        (presign(Key(key.access_key, "wrong")), {}),
        (presign(Key.add("anna", "--read-only")), {}),
    ):
        assert post(other, b"data", **changed) == 403, (other, changed)
    assert bucket.keys() == []
    assert post(form, data) == 204
    stored = gateway.anonymous().get_object(Bucket=bucket.name, Key="in/größe +1.bin")
    assert (etag(stored["Body"].read()), stored["Metadata"]) == (etag(data), {"a": "b"})


@pytest.mark.gate
def test_headers_that_http_allows_are_accepted(bucket: Bucket, gateway: Gateway, key: Key) -> None:
    def request(method: str, target: str, headers: dict, body: bytes = b""):
        url = f"{gateway.url}/{bucket.name}{target}"
        signed = {name: value.encode() for name, value in sign(key, method, url, headers).items()}
        response = begin(method, url, signed, body).getresponse()
        assert response.status == 200, response.read()
        return {name: value.encode("latin-1").decode() for name, value in response.getheaders()}, response.read()

    name = 'attachment; filename="résumé 日本.pdf"'
    stored = {"content-disposition": name, "expires": "0", "content-type": "application/xml"}
    request("PUT", "/Icon%0D", stored, b"<a>\r</a>")
    for ignored in ({"If-Modified-Since": "0"}, {"If-Unmodified-Since": "x"}, {"Range": "bytes=0-1,3-4"}):
        headers, body = request("GET", "/Icon%0D", ignored)
        assert (headers | stored, body) == (headers, b"<a>\r</a>")
    headers, _ = request("HEAD", f"/Icon%0D?response-content-disposition={quote(name + 'x')}&response-expires=-1", {})
    assert (headers["content-disposition"], headers["expires"]) == (name + "x", "-1")
    assert ElementTree.fromstring(request("GET", "?list-type=2", {})[1]).findtext(".//{*}Key") == "Icon\r"


class Site(ThreadingHTTPServer):
    """Another origin. Its page runs page.mjs, which fetches `plan` and posts the results."""

    def __init__(self) -> None:
        self.plan, self.results = {}, queue.Queue()
        super().__init__(("127.0.0.1", 0), Page)
        self.origin = f"http://127.0.0.1:{self.server_port}"
        threading.Thread(target=self.serve_forever, daemon=True).start()

    def visit(self, profile: Path) -> dict:
        flags = "--headless --no-sandbox --disable-gpu --disable-background-networking --disable-component-update"
        only_loopback = "--host-resolver-rules=MAP * ~NOTFOUND, EXCLUDE 127.0.0.1"
        command = ["chromium", *flags.split(), only_loopback, f"--user-data-dir={profile}", self.origin]
        with subprocess.Popen(command, stderr=subprocess.DEVNULL) as browser:
            try:
                return self.results.get(timeout=DEADLINE)
            finally:
                browser.terminate()


class Page(BaseHTTPRequestHandler):
    def do_GET(self) -> None:
        page = f'<body><script type="module">{(Path(__file__).parent / "page.mjs").read_text()}</script>'
        self.send_response(200)
        self.send_header("Content-Type", "text/html; charset=utf-8")
        self.end_headers()
        self.wfile.write((json.dumps(self.server.plan) if self.path == "/plan" else page).encode())

    def do_POST(self) -> None:
        self.server.results.put(json.loads(self.rfile.read(int(self.headers["Content-Length"]))))


@pytest.mark.parametrize("setting", ["default", "rule", "rule for another origin", "flag for another origin"])
def test_chromium_uses_a_bucket_from_another_origin(
    setting: str, bucket: Bucket, key: Key, start_gateway: Callable[..., Gateway], tmp_path: Path
) -> None:
    site, is_allowed = Site(), "another" not in setting
    origin = site.origin if is_allowed else "https://*.example.com"
    if "rule" in setting:
        rule = {"AllowedOrigins": [origin], "AllowedMethods": ["GET", "PUT", "POST"], "AllowedHeaders": ["*"]}
        bucket.put_bucket_cors(CORSConfiguration={"CORSRules": [{**rule, "ExposeHeaders": ["ETag"]}]})
    gateway = start_gateway(*(["--cors-origin", origin] if "flag" in setting else []))
    old, new = (gateway.client(key, signature_version=version) for version in ("s3", "s3v4"))
    bucket.put("private")
    redirect = {"success_action_redirect": f"{site.origin}/plan"}
    site.plan = {
        "get": old.generate_presigned_url("get_object", {"Bucket": bucket.name, "Key": "private"}),
        "put": new.generate_presigned_url("put_object", {"Bucket": bucket.name, "Key": "put"}),
        "unsigned": f"{gateway.url}/{bucket.name}/private",
        "post": new.generate_presigned_post(bucket.name, "post"),
        "form": old.generate_presigned_post(bucket.name, "form/${filename}", dict(redirect), [redirect]),
    }
    results = site.visit(tmp_path)
    site.shutdown()
    # An HTML form needs no CORS.
    assert (results.pop("form"), bucket.get("form/ü.txt")) == ("form/ü.txt", b"data")
    expected = {"get": "data", "put": etag(b"data"), "unsigned": 403, "post": 204}
    assert results == (expected if is_allowed else dict.fromkeys(expected, "blocked"))
    assert ("put" in bucket.keys()) == is_allowed  # noqa: SIM118
