// SPDX-License-Identifier: Apache-2.0
#include "yeto/data/rows/byte_stream.h"

#include <fcntl.h>
#include <unistd.h>
#define ZLIB_CONST  // its input is const
#include <zlib.h>
#include <zstd.h>
#include <zstd_errors.h>

#include <algorithm>
#include <cerrno>
#include <cstring>
#include <utility>

#include "yeto/base/files.h"
#include "yeto/base/format.h"

namespace yeto::data {
namespace {

// Small enough to stay in the second cache while rows are looked at.
constexpr std::size_t kBlock = std::size_t{256} << 10;
constexpr std::size_t kKeptMax = std::size_t{8} << 20;  // a huge row's memory is given back
constexpr int kGzipOnly = 15 + 16;
constexpr std::uint64_t kSuspiciousExcess = std::uint64_t{512} << 10;
constexpr std::string_view kExpansionHint =
    "this looks like a decompression bomb; if the content is intended, decompress the file first";

class PlainBytes final : public ByteStream {
 public:
  PlainBytes(FileHandle file, std::string name) : file_(std::move(file)), name_(std::move(name)) {}
  Result<std::size_t> read(MutableByteView out) override {
    for (;;) {
      const ssize_t got = ::read(file_.get(), out.data(), out.size());
      if (got >= 0) {
        taken_ += static_cast<std::uint64_t>(got);
        return static_cast<std::size_t>(got);
      }
      if (errno != EINTR) {
        return fail(io_error("cannot read file", name_, errno));
      }
    }
  }
  std::uint64_t taken() const override { return taken_; }
  const std::string& name() const { return name_; }

 private:
  FileHandle file_;
  std::string name_;
  std::uint64_t taken_ = 0;
};

// What both kinds of packed files share: a buffer of packed bytes and how damage is told.
class PackedBytes : public ByteStream {
 public:
  explicit PackedBytes(std::unique_ptr<PlainBytes> file) : file_(std::move(file)), in_(kBlock) {}
  std::uint64_t taken() const override { return file_->taken() - left_.size(); }

 protected:
  // Makes sure that packed bytes are at hand; false at the end of the file.
  Result<bool> refill() {
    if (left_.empty()) {
      YETO_ASSIGN(const std::size_t got, file_->read(in_));
      left_ = ByteView(in_).first(got);
    }
    return !left_.empty();
  }
  tl::unexpected<Error> damaged(std::string_view how) const {
    return fail(ErrorCode::kData,
                strf("{}: the compressed file {} near byte {}", file_->name(), how, taken()), "",
                "copy or create the file again");
  }

  std::unique_ptr<PlainBytes> file_;
  Bytes in_;
  ByteView left_;
};

class GzipBytes final : public PackedBytes {
 public:
  explicit GzipBytes(std::unique_ptr<PlainBytes> file) : PackedBytes(std::move(file)) {
    YETO_CHECK(::inflateInit2(&state_, kGzipOnly) == Z_OK, "zlib has no memory");
  }
  ~GzipBytes() override { ::inflateEnd(&state_); }
  GzipBytes(const GzipBytes&) = delete;
  GzipBytes& operator=(const GzipBytes&) = delete;

  // A file may hold several members, one after the other.
  Result<std::size_t> read(MutableByteView out) override {
    for (;;) {
      YETO_ASSIGN(const bool more, refill());
      if (!more) {
        return within_ ? Result<std::size_t>(damaged("is truncated")) : 0;
      }
      if (!within_) {
        ::inflateReset(&state_);
        within_ = true;
      }
      state_.next_in = left_.data();
      state_.avail_in = static_cast<uInt>(left_.size());
      state_.next_out = out.data();
      state_.avail_out = static_cast<uInt>(std::min<std::size_t>(out.size(), kBlock));
      const uInt room = state_.avail_out;
      const int code = ::inflate(&state_, Z_NO_FLUSH);
      left_ = left_.last(state_.avail_in);
      if (code != Z_OK && code != Z_STREAM_END && code != Z_BUF_ERROR) {
        return damaged("is corrupt");
      }
      within_ = code != Z_STREAM_END;
      if (state_.avail_out < room) {
        return room - state_.avail_out;
      }
    }
  }

 private:
  z_stream state_{};
  bool within_ = true;  // so that an empty file is one that ends too early
};

class ZstdBytes final : public PackedBytes {
 public:
  explicit ZstdBytes(std::unique_ptr<PlainBytes> file)
      : PackedBytes(std::move(file)), state_(::ZSTD_createDStream()) {
    YETO_CHECK(state_ != nullptr, "zstd has no memory");
  }
  ~ZstdBytes() override { ::ZSTD_freeDStream(state_); }
  ZstdBytes(const ZstdBytes&) = delete;
  ZstdBytes& operator=(const ZstdBytes&) = delete;

  Result<std::size_t> read(MutableByteView out) override {
    for (;;) {
      YETO_ASSIGN(const bool more, refill());
      if (!more && !within_) {
        return 0;
      }
      ZSTD_inBuffer in{left_.data(), left_.size(), 0};
      ZSTD_outBuffer unpacked{out.data(), out.size(), 0};
      const std::size_t code = ::ZSTD_decompressStream(state_, &unpacked, &in);
      left_ = left_.subspan(in.pos);
      if (::ZSTD_getErrorCode(code) == ZSTD_error_frameParameter_windowTooLarge) {
        return fail(ErrorCode::kData,
                    strf("{}: the file needs a zstd window of more than 128 MiB", file_->name()),
                    "", "compress it again without --long, or decompress it: zstd -d --long=31");
      }
      if (::ZSTD_isError(code) != 0) {
        return damaged(strf("cannot be decompressed ({})", ::ZSTD_getErrorName(code)));
      }
      within_ = code != 0;
      if (unpacked.pos > 0) {
        return unpacked.pos;
      }
      if (!more) {
        return damaged("is truncated");
      }
    }
  }

 private:
  ZSTD_DStream* const state_;
  bool within_ = true;
};

Result<std::unique_ptr<ByteStream>> open_unlimited(const SourceFile& file) {
  FileHandle handle(::open(file.path.c_str(), O_RDONLY | O_CLOEXEC));
  if (!handle) {
    return fail(io_error("cannot open file", file.name, errno));
  }
  auto plain = std::make_unique<PlainBytes>(std::move(handle), file.name);
  switch (file.packing) {
    case Packing::kGzip:
      return std::make_unique<GzipBytes>(std::move(plain));
    case Packing::kZstd:
      return std::make_unique<ZstdBytes>(std::move(plain));
    case Packing::kPlain:
      break;
  }
  return plain;
}

// Text compresses 3 to 10 times, and padded token rows or shared prompts up to some hundred times
// with zstd. One repeated row or character exceeds these ratios.
constexpr std::uint64_t ratio_max(Packing packing) {
  return packing == Packing::kGzip ? 150 : 1000;
}

// Counts how far a compressed stream has expanded beyond its ratio. Ordinary data before
// a bomb earns it no credit, and ordinary data after a repetitive stretch pays that stretch off.
class ExpansionMeter {
 public:
  explicit ExpansionMeter(Packing packing) : ratio_(ratio_max(packing)) {}
  std::uint64_t add(std::uint64_t unpacked, std::uint64_t taken) {
    excess_ += unpacked;
    excess_ -= std::min(excess_, (taken - taken_) * ratio_);
    taken_ = taken;
    return excess_;
  }

 private:
  const std::uint64_t ratio_;
  std::uint64_t excess_ = 0;
  std::uint64_t taken_ = 0;
};

// Refuses a compressed file that expands without end.
class LimitedBytes final : public ByteStream {
 public:
  LimitedBytes(std::unique_ptr<ByteStream> stream, SourceFile file, std::uint64_t allowance)
      : stream_(std::move(stream)), file_(std::move(file)), allowance_(allowance) {}

  Result<std::size_t> read(MutableByteView out) override {
    YETO_ASSIGN(const std::size_t got, stream_->read(out));
    since_row_ += got;
    if (since_row_ > allowance_) {
      return too_much("without a row that can be used");
    }
    if (!scanned_ && meter_.add(got, taken()) > kSuspiciousExcess) {
      scanned_ = true;
      YETO_TRY(scan());
    }
    return got;
  }
  std::uint64_t taken() const override { return stream_->taken(); }
  void mark_row() override { since_row_ = 0; }

 private:
  // Decompressing alone is far faster than using the rows, so a second stream runs ahead through
  // the whole file. Damage is left to the first stream, which still returns the rows before it.
  Status scan() const {
    YETO_ASSIGN(const std::unique_ptr<ByteStream> ahead, open_unlimited(file_));
    ExpansionMeter meter(file_.packing);
    Bytes block(kBlock);
    while (const std::size_t got = ahead->read(block).value_or(0)) {
      if (meter.add(got, ahead->taken()) > allowance_) {
        return too_much(strf("at over {} times its compressed size", ratio_max(file_.packing)));
      }
    }
    return Unit{};
  }

  tl::unexpected<Error> too_much(std::string_view how) const {
    return fail(ErrorCode::kData,
                strf("{}: the compressed file expands to more than {} {}", file_.name,
                     human_bytes(static_cast<double>(allowance_)), how),
                "", std::string(kExpansionHint));
  }

  const std::unique_ptr<ByteStream> stream_;
  const SourceFile file_;
  const std::uint64_t allowance_;
  ExpansionMeter meter_{file_.packing};
  std::uint64_t since_row_ = 0;
  bool scanned_ = false;
};

}  // namespace

std::uint64_t expansion_allowance(std::uint64_t row_bytes_max) {
  return 8 * std::max(row_bytes_max, kRowBytesMax);
}

Result<std::unique_ptr<ByteStream>> open_bytes(const SourceFile& file, std::uint64_t allowance) {
  YETO_ASSIGN(std::unique_ptr<ByteStream> stream, open_unlimited(file));
  if (file.packing == Packing::kPlain) {
    return stream;
  }
  return std::make_unique<LimitedBytes>(std::move(stream), file, allowance);
}

bool is_expansion_error(const Error& error) { return error.hint == kExpansionHint; }

Result<bool> ByteWindow::fill() {
  if (begin_ > 0) {
    std::memmove(data_.data(), data_.data() + begin_, end_ - begin_);
    end_ -= begin_;
    begin_ = 0;
  }
  if (data_.size() > kKeptMax && end_ < kBlock) {
    data_.resize(2 * kBlock);
    data_.shrink_to_fit();
  }
  if (data_.size() - end_ < kBlock) {
    data_.resize(std::max(2 * data_.size(), 2 * kBlock));
  }
  const MutableByteView room(reinterpret_cast<std::uint8_t*>(data_.data()) + end_, kBlock);
  YETO_ASSIGN(const std::size_t got, stream_->read(room));
  end_ += got;
  return got > 0;
}

}  // namespace yeto::data
