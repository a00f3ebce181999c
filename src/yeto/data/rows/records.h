// SPDX-License-Identifier: Apache-2.0
// Records: cuts the bytes of one file into the JSON texts of its rows, without looking into them
// more than that needs. Memory is bounded by the largest row allowed. Not thread-safe. Internal to
// this room.
#pragma once

#include <cstdint>
#include <memory>
#include <string_view>

#include "yeto/base/result.h"
#include "yeto/data/rows/byte_stream.h"

namespace yeto::data {

struct Record {
  std::string_view text;     // until the next call
  std::uint64_t number = 0;  // physical line from 1, or index in the list from 0
  std::uint64_t offset = 0;  // of its first byte in the unpacked stream
  bool too_big = false;      // then `text` is its beginning
  bool malformed = false;    // a table row that cannot be read; then `text` says why
  std::string_view note{};   // why a table row may be misread; until the next call
};

class Records {
 public:
  virtual ~Records() = default;
  // False at the end. kIo, kData.
  virtual Result<bool> next(Record& out) = 0;
  virtual std::uint64_t taken() const = 0;
};

struct RecordLimits {
  std::uint64_t row_bytes_max = 0;
  std::uint64_t expansion_allowance = 0;  // see open_bytes()
};

// The elements of a list if the file holds one, else one row a line. kData for a file that is not
// UTF-8 text, and for objects that are spread over several lines.
Result<std::unique_ptr<Records>> open_records(const SourceFile& file, const RecordLimits& limits);

// kData if the first bytes of a file are those of an archive, a workbook or another binary format.
Status refuse_binary(std::string_view head, const std::string& name);

// One row a line. Blank lines are left out, but counted.
std::unique_ptr<Records> line_records(ByteWindow window, std::uint64_t row_bytes_max);

}  // namespace yeto::data
