//! HTMLRewriter: async handlers, and agreement between its two passes.

use super::*;

#[tokio::test]
async fn edits_reach_their_tokens_for_any_chunk_size() {
    let script = r#"
        const page = new TextEncoder().encode(`<!DOCTYPE html>ü<<b id=1>x€</b><!--c--><script><!--a</scr</script>` +
          `<div>gone<b>too</b></div><title>t<</title><br>end<`);
        const results = new Set();
        for (const size of [1, 2, 3, 5, 7, 11, 1000]) {
          const body = new ReadableStream({ start(to) {
            for (let at = 0; at < page.length; at += size) to.enqueue(page.slice(at, at + size));
            to.close();
          } });
          const rewriter = new HTMLRewriter()
            .on("*", { async element(tag) {
              await null;
              if (tag.tagName !== "br") tag.onEndTag(async (end) => { await null; if (end.name === "i") end.after("!"); });
            } })
            .on("b[id]", { element(tag) { tag.tagName = "i"; tag.setAttribute("n", "2").removeAttribute("id"); } })
            .on("b[id]", { element(tag) { tag.prepend(tag.getAttribute("n")); } })
            .on("div", { element(tag) { tag.remove(); } })
            .onDocument({
              doctype(doctype) { if (doctype.name === "html") doctype.remove(); },
              async text(text) { await null; text.replace(text.text.toUpperCase(), { html: true }); },
              async comments(comment) { await null; comment.text += "d"; },
            });
          results.add(await rewriter.transform(new Response(body)).text());
        }
        return [...results].join("\n");"#;
    check_scripts(&[(script, r#"Ü<<i n="2">2X€</i>!<!--cd--><script><!--A</SCR</script><title>T<</title><br>END<"#)])
        .await;
}

#[tokio::test]
async fn output_streams_while_a_handler_waits() {
    let script = r#"
        const { promise, resolve } = Promise.withResolvers();
        const rewriter = new HTMLRewriter().on("p", { async element(tag) { tag.setInnerContent(await promise); } });
        const chunks = [];
        for await (const chunk of rewriter.transform(new Response("<h1>a</h1><p></p>")).body) {
          chunks.push(new TextDecoder().decode(chunk));
          setTimeout(() => resolve("b"), 1);
        }
        return chunks.join("|");"#;
    check_scripts(&[(script, "<h1>a</h1>|<p>b</p>")]).await;
}

#[tokio::test]
async fn large_tokens_and_unclosed_elements_pass_through() {
    let script = r#"
        const page = `<ul><li>a<li>b</ul><a href="${"x".repeat(40000)}">${"é".repeat(20000)}</a><p>`;
        const rewriter = new HTMLRewriter().on("*", { async element() {}, text() {} });
        return await rewriter.transform(new Response(page)).text() === page;"#;
    check_scripts(&[(script, "true")]).await;
}

#[tokio::test]
async fn invalid_selectors_and_edits_throw() {
    let script = r#"
        const nested = (depth) => ":not(".repeat(depth) + "a" + ")".repeat(depth);
        const run = async (selector, element) => new HTMLRewriter().on(selector, { element }).transform(new Response("<a>")).text();
        const runs = [run(nested(64)), run(nested(65)), run(""), run("a", (tag) => { tag.tagName = "a b"; })];
        return (await Promise.allSettled(runs)).map(({ value, reason }) => value ?? reason.name).join();"#;
    check_scripts(&[(script, "<a>,TypeError,TypeError,TypeError")]).await;
}
