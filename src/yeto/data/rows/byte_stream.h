// SPDX-License-Identifier: Apache-2.0
// ByteStream: the unpacked bytes of a file, and ByteWindow, which looks at them piece by piece.
// Not thread-safe.
#pragma once

#include <cstdint>
#include <memory>
#include <string>
#include <string_view>

#include "yeto/base/bytes.h"
#include "yeto/base/result.h"
#include "yeto/data/rows/sources.h"

namespace yeto::data {

class ByteStream {
 public:
  virtual ~ByteStream() = default;
  // Up to out.size() bytes, 0 only at the end. kIo; kData if a packed file is damaged or cut short.
  virtual Result<std::size_t> read(MutableByteView out) = 0;
  // Bytes of the file itself that were used up to now.
  virtual std::uint64_t taken() const = 0;
  // Tells the stream that the bytes read so far held a row.
  virtual void mark_row() {}
};

// The bytes that a compressed file may expand to without holding a row, and beyond the highest
// plausible ratio: 256 MiB, or more if rows may be larger than by default.
std::uint64_t expansion_allowance(std::uint64_t row_bytes_max);

// Reading a compressed file fails with kData once it exceeds the allowance.
Result<std::unique_ptr<ByteStream>> open_bytes(const SourceFile& file, std::uint64_t allowance);
// Whether reading failed for that reason, and not because the file is damaged.
bool is_expansion_error(const Error& error);

// The bytes from where the reader stands up to where the stream was read. It grows while the reader
// drops nothing, so the reader keeps a limit.
class ByteWindow {
 public:
  explicit ByteWindow(std::unique_ptr<ByteStream> stream) : stream_(std::move(stream)) {}
  // Valid until fill().
  std::string_view view() const { return std::string_view(data_).substr(begin_, end_ - begin_); }
  void drop(std::size_t bytes) { begin_ += bytes, offset_ += bytes; }
  std::uint64_t offset() const { return offset_; }  // of view() in the unpacked stream
  std::uint64_t taken() const { return stream_->taken(); }
  void mark_row() { stream_->mark_row(); }
  // More bytes behind those in view; false at the end of the stream.
  Result<bool> fill();

 private:
  std::unique_ptr<ByteStream> stream_;
  std::string data_;
  std::size_t begin_ = 0;
  std::size_t end_ = 0;
  std::uint64_t offset_ = 0;
};

}  // namespace yeto::data
