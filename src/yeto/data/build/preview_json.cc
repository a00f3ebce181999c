// SPDX-License-Identifier: Apache-2.0
// Previews for programs and browsers.
#include "yeto/base/format.h"
#include "yeto/base/json_impl.h"
#include "yeto/data/build/preview.h"

namespace yeto::data {
namespace {

constexpr std::string_view kPageHead = R"(<!doctype html>
<html lang="en"><head><meta charset="utf-8"><meta name="generator" content="Yeto">
<title>%</title><style>
:root { color-scheme: light dark; --back: #fff; --ink: #111; --dim: #777; --mark: #d7ffd7; }
@media (prefers-color-scheme: dark) { :root { --back: #161616; --ink: #eee; --dim: #8a8a8a; } }
body { background: var(--back); color: var(--ink); font: 15px/1.5 system-ui, sans-serif;
  max-width: 60rem; margin: 2rem auto; padding: 0 1rem; }
pre { white-space: pre-wrap; overflow-wrap: anywhere; color: var(--dim); border: 1px solid var(--dim);
  border-radius: 6px; padding: 1rem; font: 14px/1.5 ui-monospace, monospace; }
mark { background: var(--mark); color: #005f00; } mark.reasoning { color: #5f0087; }
mark.call { color: #875f00; } mark.text { color: #000; } .stop { text-decoration: underline; }
p { color: var(--dim); margin: .3rem 0; }
</style></head><body><h1>%</h1>
<p>Marked text is trained: <mark>answer</mark> <mark class="reasoning">reasoning</mark>
<mark class="call">tool call</mark>. Stop tokens are <span class="stop">underlined</span>. Masks by %.</p>
)";

std::string escaped(std::string_view text) {
  std::string out;
  for (const char c : text) {
    out += c == '<' ? "&lt;" : c == '>' ? "&gt;" : c == '&' ? "&amp;" : std::string(1, c);
  }
  return out;
}

// The text with each % replaced in turn.
std::string filled(std::string_view text, std::initializer_list<std::string_view> values) {
  std::string out;
  const auto* value = values.begin();
  for (const char c : text) {
    out += c == '%' && value != values.end() ? escaped(*value++) : std::string(1, c);
  }
  return out;
}

std::string_view css_class(SpanRole role) {
  return role == SpanRole::kCall ? "call" : role == SpanRole::kAnswer ? "answer" : role_words(role);
}

Json notes_json(const std::vector<RuleNote>& notes) {
  Json out = Json::array();
  for (const RuleNote& note : notes) {
    out.push_back({{"rule", note.rule}, {"text", note.text}});
  }
  return out;
}

Json row_json(const PreviewRow& row) {
  Json pieces = Json::array();
  for (const PreviewPiece& piece : row.pieces) {
    Json one{{"text", piece.text}, {"tokens", piece.tokens}, {"trained", piece.trained}};
    if (piece.trained) {
      one["role"] = role_words(piece.role);
    }
    if (piece.stop) {
      one["stop"] = true;
    }
    pieces.push_back(std::move(one));
  }
  Json spans = Json::array();
  for (const PreviewSpan& span : row.spans) {
    spans.push_back({{"role", role_words(span.role)},
                     {"message", span.message},
                     {"tokens", span.tokens},
                     {"weight", span.weight}});
  }
  return {{"row", row.place},
          {"label", row.label.empty() ? Json(nullptr) : Json(row.label)},
          {"tokens", row.tokens},
          {"targets", row.targets},
          {"pieces", std::move(pieces)},
          {"spans", std::move(spans)},
          {"notes", notes_json(row.notes)},
          {"dropped", row.dropped ? notes_json({*row.dropped}).front() : Json(nullptr)}};
}

}  // namespace

std::string preview_html(const std::vector<PreviewRow>& rows, const std::string& title,
                         const std::string& method) {
  std::string out = filled(kPageHead, {title, title, method});
  for (const PreviewRow& row : rows) {
    out += strf("<h2>{}</h2>\n", escaped(row.heading()));
    if (!row.pieces.empty()) {
      out += "<pre>";
      for (const PreviewPiece& piece : row.pieces) {
        const std::string text = escaped(piece.text);
        const std::string inner = piece.stop ? strf("<span class=\"stop\">{}</span>", text) : text;
        out += piece.trained ? strf("<mark class=\"{}\">{}</mark>", css_class(piece.role), inner)
                             : inner;
      }
      out += strf("</pre>\n<p>{} tokens, {} trained</p>\n", row.tokens, row.targets);
    }
    for (const RuleNote& note : row.notes) {
      out += strf("<p>rule {}: {}</p>\n", escaped(note.rule), escaped(note.text));
    }
    if (row.dropped) {
      out += strf("<p>dropped by rule {}: {}</p>\n", escaped(row.dropped->rule),
                  escaped(row.dropped->text));
    }
  }
  return out + "</body></html>\n";
}

std::string preview_json(const std::vector<PreviewRow>& rows, const std::string& method) {
  Json list = Json::array();
  for (const PreviewRow& row : rows) {
    list.push_back(row_json(row));
  }
  return json_document(
      {{"schema", "yeto.data-preview/1"}, {"mask_method", method}, {"rows", std::move(list)}});
}

}  // namespace yeto::data
