// The page of test_web.py: makes the requests of its plan, and posts their results.

if (window.top === window) {
  const plan = await (await fetch("/plan")).json();
  const file = new File(["data"], "ü.txt", { type: "text/plain" });
  const add = (parent, tag, properties) => parent.appendChild(Object.assign(document.createElement(tag), properties));
  const formOf = ({ url, fields }) => {
    const form = add(document.body, "form", {
      action: url,
      method: "post",
      enctype: "multipart/form-data",
      target: "result",
    });
    for (const [name, value] of Object.entries(fields)) add(form, "input", { name, value });
    const chosen = new DataTransfer();
    chosen.items.add(file);
    add(form, "input", { type: "file", name: "file", files: chosen.files });
    return form;
  };
  const steps = {
    get: async () => (await fetch(plan.get)).text(),
    put: async () => (await fetch(plan.put, { method: "PUT", body: file })).headers.get("ETag"),
    unsigned: async () => (await fetch(plan.unsigned)).status,
    post: async () => (await fetch(plan.post.url, { method: "POST", body: new FormData(formOf(plan.post)) })).status,
    form: async () => {
      const frame = add(document.body, "iframe", { name: "result" });
      formOf(plan.form).submit();
      await new Promise((resolve) => frame.addEventListener("load", resolve));
      return new URLSearchParams(frame.contentWindow.location.search).get("key");
    },
  };
  const results = {};
  for (const [name, step] of Object.entries(steps)) results[name] = await step().catch(() => "blocked");
  await fetch("/", { method: "POST", body: JSON.stringify(results) });
}
