// Uses the bucket in the first argument through the JavaScript SDK, with its defaults.

import assert from "node:assert/strict";
import { randomBytes } from "node:crypto";
import { createRequire } from "node:module";
import { Readable } from "node:stream";

// Unlike `import`, `require` searches NODE_PATH.
const require = createRequire(import.meta.url);
const { S3, GetObjectCommand, PutObjectCommand } = require("@aws-sdk/client-s3");
const { Upload } = require("@aws-sdk/lib-storage");
const { createPresignedPost } = require("@aws-sdk/s3-presigned-post");
const { getSignedUrl } = require("@aws-sdk/s3-request-presigner");

const [client, Bucket, large] = [new S3(), process.argv[2], randomBytes(11 << 20)];
const download = async (url) => Buffer.from(await (await fetch(url)).arrayBuffer());

const params = { Bucket, Key: "large ü+", Body: Readable.from([large]), ACL: "public-read" };
assert(large.equals(await download((await new Upload({ client, params }).done()).Location)));

await client.putObject({ Bucket, Key: "Icon\r", Body: Readable.from([large]), ContentLength: large.length });
assert(large.equals(await (await client.getObject({ Bucket, Key: "Icon\r" })).Body.transformToByteArray()));

const upload = await getSignedUrl(client, new PutObjectCommand({ Bucket, Key: "put", Metadata: { a: "b" } }));
assert((await fetch(upload, { method: "PUT", body: "put" })).ok);
assert.equal(`${await download(await getSignedUrl(client, new GetObjectCommand({ Bucket, Key: "put" })))}`, "put");

const { url, fields } = await createPresignedPost(client, { Bucket, Key: "posted" });
const body = new FormData();
for (const [name, value] of Object.entries({ ...fields, file: new Blob(["posted"]) })) body.append(name, value);
assert.equal((await fetch(url, { method: "POST", body })).status, 204);

const keys = (await client.listObjectsV2({ Bucket })).Contents.map(({ Key }) => Key);
assert.deepEqual(keys, ["Icon\r", "large ü+", "posted", "put"]);
await client.deleteObjects({ Bucket, Delete: { Objects: keys.slice(0, 3).map((Key) => ({ Key })) } });
