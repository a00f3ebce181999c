// SPDX-License-Identifier: Apache-2.0
#include "yeto/data/build/frames.h"

#include <string_view>

#include "yeto/base/format.h"

namespace yeto::data {
namespace {

constexpr std::uint32_t kDecode = 0xffffffff;  // in the place of a count of rows
constexpr std::uint8_t kWithImages = 2;        // a row's verdict; 0 is text, and 1 is dropped
constexpr std::uint8_t kWithCounts = 4;        // Added to the verdict if four counts follow it.

template <class T>
void put(std::string& out, T value) {
  out.append(reinterpret_cast<const char*>(&value), sizeof value);
}

tl::unexpected<Error> bad(std::string_view what) {
  return fail(ErrorCode::kProtocol, strf("a tokenizer worker sent a malformed response: {}", what),
              "python -m yeto.text worker",
              "check that the yeto Python package and this executable have the same version");
}

template <class Length>
bool read_text(ByteReader& in, std::string& out) {
  Length bytes = 0;
  ByteView view;
  if (!in.number(bytes) || !in.raw(bytes, view)) {
    return false;
  }
  out.assign(view.begin(), view.end());
  return true;
}

bool read_note(ByteReader& in, RuleNote& note) {
  return read_text<std::uint16_t>(in, note.rule) && read_text<std::uint32_t>(in, note.text);
}

bool read_ids(ByteReader& in, std::vector<std::uint32_t>& ids) {
  std::uint32_t count = 0;
  ByteView view;
  if (!in.number(count) || !in.raw(std::size_t{count} * sizeof(std::uint32_t), view)) {
    return false;
  }
  ids.resize(count);
  if (count > 0) {
    std::memcpy(ids.data(), view.data(), view.size());
  }
  return true;
}

bool read_spans(ByteReader& in, WorkerSample& sample) {
  constexpr std::size_t kSpanBytes = 17;
  std::uint32_t count = 0;
  if (!in.number(count) || in.left() / kSpanBytes < count) {
    return false;
  }
  std::uint32_t last_end = 0;
  for (std::uint32_t i = 0; i < count; ++i) {
    WorkerSpan span;
    std::uint8_t role = 0;
    const bool whole = in.number(span.begin) && in.number(span.end) && in.number(span.weight) &&
                       in.number(role) && in.number(span.message);
    if (!whole || span.begin < last_end || span.end <= span.begin || span.end > sample.ids.size() ||
        role > static_cast<std::uint8_t>(SpanRole::kCall) ||
        !(span.weight >= 0.0F && span.weight <= 1.0F)) {
      return false;
    }
    span.role = static_cast<SpanRole>(role);
    last_end = span.end;
    sample.spans.push_back(span);
  }
  return true;
}

bool read_images(ByteReader& in, WorkerSample& sample) {
  std::uint32_t count = 0;
  if (!in.number(count)) {
    return false;
  }
  for (std::uint32_t last_end = 0; sample.images.size() < count;) {
    RowImage& image = sample.images.emplace_back();
    if (!in.number(image.begin) || !in.number(image.end) || !in.number(image.width) ||
        !in.number(image.height) || !read_text<std::uint32_t>(in, image.file) ||
        image.begin < last_end || image.end <= image.begin || image.end > sample.ids.size()) {
      return false;
    }
    last_end = image.end;
  }
  return true;
}

bool read_verdict(ByteReader& in, std::uint8_t& verdict, EncodedRow& row) {
  if (!in.number(verdict)) {
    return false;
  }
  if (verdict < kWithCounts) {
    return true;
  }
  verdict -= kWithCounts;
  return in.number(row.split.whole_tokens) && in.number(row.split.shortened_outputs) &&
         in.number(row.split.shortened_others) && in.number(row.dropped_targets);
}

bool read_row(ByteReader& in, EncodedRow& row) {
  std::uint32_t notes = 0;
  if (!in.number(notes)) {
    return false;
  }
  for (std::uint32_t i = 0; i < notes; ++i) {
    if (!read_note(in, row.notes.emplace_back())) {
      return false;
    }
  }
  std::uint8_t verdict = 0;
  if (!read_verdict(in, verdict, row) || verdict > kWithImages) {
    return false;
  }
  if (verdict == 1) {
    return read_note(in, row.dropped.emplace());
  }
  std::uint32_t samples = 0;
  if (!in.number(samples) || samples == 0) {
    return false;
  }
  for (std::uint32_t i = 0; i < samples; ++i) {
    WorkerSample& sample = row.samples.emplace_back();
    if (!read_ids(in, sample.ids) || !read_spans(in, sample) ||
        (verdict == kWithImages && !read_images(in, sample))) {
      return false;
    }
  }
  return true;
}

}  // namespace

std::string request_payload(std::span<const std::string> rows) {
  std::string out;
  std::size_t bytes = 4;
  for (const std::string& row : rows) {
    bytes += 4 + row.size();
  }
  out.reserve(bytes);
  put(out, static_cast<std::uint32_t>(rows.size()));
  for (const std::string& row : rows) {
    put(out, static_cast<std::uint32_t>(row.size()));
    out += row;
  }
  return out;
}

Result<std::vector<EncodedRow>> parse_rows_reply(ByteView payload, std::size_t rows) {
  ByteReader in(payload);
  std::uint32_t count = 0;
  if (!in.number(count) || count != rows) {
    return bad(strf("it has {} rows, but {} were sent", count, rows));
  }
  std::vector<EncodedRow> out(rows);
  for (std::size_t i = 0; i < rows; ++i) {
    if (!read_row(in, out[i])) {
      return bad(strf("row {} of {}", i + 1, rows));
    }
  }
  if (in.left() != 0) {
    return bad(strf("{} bytes follow its last row", in.left()));
  }
  return out;
}

std::string decode_payload(std::span<const std::uint32_t> ids,
                           std::span<const std::uint32_t> cuts) {
  std::string out;
  put(out, kDecode);
  for (const std::span<const std::uint32_t> list : {ids, cuts}) {
    put(out, static_cast<std::uint32_t>(list.size()));
    out.append(reinterpret_cast<const char*>(list.data()), list.size_bytes());
  }
  return out;
}

Result<std::vector<std::string>> parse_decode_reply(ByteView payload, std::size_t pieces) {
  ByteReader in(payload);
  std::uint32_t kind = 0;
  std::uint32_t count = 0;
  if (!in.number(kind) || !in.number(count) || kind != kDecode || count != pieces) {
    return bad("it is not the decoded text that was requested");
  }
  std::vector<std::string> out(pieces);
  for (std::string& piece : out) {
    if (!read_text<std::uint32_t>(in, piece)) {
      return bad("a text is cut off");
    }
  }
  if (in.left() != 0) {
    return bad(strf("{} bytes follow its last text", in.left()));
  }
  return out;
}

std::string frame_of(std::string_view payload) {
  std::string out;
  out.reserve(payload.size() + 4);
  put(out, static_cast<std::uint32_t>(payload.size()));
  out += payload;
  return out;
}

}  // namespace yeto::data
