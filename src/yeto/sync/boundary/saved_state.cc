// SPDX-License-Identifier: Apache-2.0
// All little-endian:
//   "YBND" · u32 version = 1 · u16 bytes of the run id · run id · u32 seat
//   fingerprint of the layout, 32 bytes · u64 tokens · u8 1: the ranks hold slices
//   u8 1: and residuals · u32 fragments, each:
//     u64 term, 0: nothing follows · u64 version · u64 steps · u64 tokens
//     anchor and reference (absent where the ranks hold slices), residual, each:
//       u8 kind · u64 values · the values
//   XXH3-128 of all before
// Kinds: 0 absent, 1 f32, 2 bf16, 3 the anchor once more; 0 and 3 have nothing behind them.
#include "yeto/sync/boundary/saved_state.h"

#include <algorithm>
#include <string_view>
#include <utility>

#include "yeto/base/digest.h"

namespace yeto::sync::client {
namespace {

constexpr std::string_view kMagic = "YBND";
constexpr std::uint32_t kVersion = 1;
constexpr std::size_t kRunIdMost = 64;

enum Kind : std::uint8_t { kAbsent = 0, kF32 = 1, kBf16 = 2, kAnchor = 3 };

void write(ByteWriter& writer, const FlatValues& values, const FlatValues* anchor = nullptr) {
  if (!values || (anchor != nullptr && values.share() == anchor->share())) {
    writer.number<std::uint8_t>(values ? kAnchor : kAbsent);
    return;
  }
  writer.number<std::uint8_t>(values.dtype() == DType::kF32 ? kF32 : kBf16);
  writer.number(values.size());
  writer.raw(values.bytes());
}

bool read(ByteReader& reader, FlatValues& values, const FlatValues* anchor = nullptr) {
  std::uint8_t kind = 0;
  std::uint64_t count = 0;
  const bool has_anchor = anchor != nullptr && *anchor;
  if (!reader.number(kind) || kind > kAnchor || (kind == kAnchor && !has_anchor)) {
    return false;
  }
  if (kind == kAbsent || kind == kAnchor) {
    values = kind == kAnchor ? *anchor : FlatValues();
    return true;
  }
  const DType dtype = kind == kF32 ? DType::kF32 : DType::kBf16;
  ByteView bytes;
  if (!reader.number(count) || count > reader.left() / dtype_bytes(dtype) ||
      !reader.raw(count * dtype_bytes(dtype), bytes)) {
    return false;
  }
  values = FlatValues(std::make_shared<const Bytes>(bytes.begin(), bytes.end()), dtype);
  return true;
}

void write(ByteWriter& writer, const SavedFragment& fragment) {
  writer.number(fragment.legacy.anchor.term);
  if (fragment.legacy.anchor.term == 0) {
    return;
  }
  writer.number(fragment.legacy.anchor.version);
  writer.number(fragment.legacy.work.steps);
  writer.number(fragment.legacy.work.tokens);
  write(writer, fragment.anchor);
  write(writer, fragment.reference, &fragment.anchor);
  write(writer, fragment.residual);
}

bool read(ByteReader& reader, SavedFragment& fragment, bool sliced) {
  Legacy& legacy = fragment.legacy;
  if (!reader.number(legacy.anchor.term)) {
    return false;
  }
  if (legacy.anchor.term == 0) {
    return true;
  }
  return reader.number(legacy.anchor.version) && reader.number(legacy.work.steps) &&
         reader.number(legacy.work.tokens) && read(reader, fragment.anchor) &&
         read(reader, fragment.reference, &fragment.anchor) && read(reader, fragment.residual) &&
         static_cast<bool>(fragment.anchor) != sliced &&
         static_cast<bool>(fragment.reference) != sliced;
}

bool read(ByteReader& reader, bool& flag) {
  std::uint8_t value = 0;
  const bool ok = reader.number(value) && value <= 1;
  flag = value == 1;
  return ok;
}

std::size_t size_of(const FlatValues& values) { return values ? values.bytes().size() : 0; }

bool read(ByteReader& reader, SavedState& state) {
  ByteView bytes;
  std::uint32_t version = 0;
  std::uint16_t name = 0;
  std::uint32_t count = 0;
  if (!reader.raw(kMagic.size(), bytes) || !std::ranges::equal(bytes, as_bytes_view(kMagic)) ||
      !reader.number(version) || version != kVersion || !reader.number(name) || name > kRunIdMost ||
      !reader.raw(name, bytes)) {
    return false;
  }
  state.run_id.assign(bytes.begin(), bytes.end());
  if (!reader.number(state.seat) || !reader.raw(state.layout.size(), bytes)) {
    return false;
  }
  std::copy(bytes.begin(), bytes.end(), state.layout.begin());
  // Each fragment has a term at least.
  if (!reader.number(state.tokens) || !read(reader, state.sliced) ||
      !read(reader, state.residuals_away) || !reader.number(count) ||
      count > reader.left() / sizeof(std::uint64_t)) {
    return false;
  }
  state.fragments.resize(count);
  return std::ranges::all_of(state.fragments,
                             [&](auto& it) { return read(reader, it, state.sliced); });
}

}  // namespace

Bytes SavedState::encode() const {
  std::size_t size = 256 + 64 * fragments.size();
  for (const SavedFragment& it : fragments) {
    size += size_of(it.anchor) + size_of(it.reference) + size_of(it.residual);
  }
  Bytes out;
  out.reserve(size);
  ByteWriter writer(out);
  writer.raw(as_bytes_view(kMagic));
  writer.number(kVersion);
  writer.number(static_cast<std::uint16_t>(run_id.size()));
  writer.raw(as_bytes_view(run_id));
  writer.number(seat);
  writer.raw(layout);
  writer.number(tokens);
  writer.number(static_cast<std::uint8_t>(sliced));
  writer.number(static_cast<std::uint8_t>(residuals_away));
  writer.number(static_cast<std::uint32_t>(fragments.size()));
  for (const SavedFragment& it : fragments) {
    write(writer, it);
  }
  writer.raw(xxh3_128(out));
  return out;
}

Result<SavedState> SavedState::decode(ByteView bytes) {
  SavedState state;
  const std::size_t end = bytes.size() - std::min(bytes.size(), sizeof(Xxh128));
  ByteReader reader(bytes.first(end));
  if (!std::ranges::equal(xxh3_128(bytes.first(end)), bytes.subspan(end)) || !read(reader, state) ||
      reader.left() != 0) {
    return fail(
        ErrorCode::kData, "the saved sync state is corrupt or from another version", {},
        "start without it: the global weights then replace any local progress that was not pushed");
  }
  return state;
}

bool SavedState::fits(const Layout& of) const {
  const auto as_many = [](const SavedFragment& saved, const Fragment& fragment) {
    const auto fit = [&](const FlatValues& it) { return !it || it.size() == fragment.values; };
    return fit(saved.anchor) && fit(saved.reference) && fit(saved.residual) &&
           (!saved.residual || saved.residual.dtype() == DType::kBf16);
  };
  return std::ranges::equal(fragments, of.fragments, as_many);
}

}  // namespace yeto::sync::client
