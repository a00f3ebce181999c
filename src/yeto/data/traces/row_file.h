// SPDX-License-Identifier: Apache-2.0
// RowFile: lines that are written as they come, some of which are taken out again at the end. The
// file appears under its name when it is complete, or not at all. Not thread-safe. Internal to this
// room.
#pragma once

#include <cstdint>
#include <filesystem>
#include <string>
#include <string_view>
#include <vector>

#include "yeto/base/files.h"
#include "yeto/base/output_file.h"
#include "yeto/base/result.h"

namespace yeto::data {

class RowFile {
 public:
  // A new file has mode 0600. Errors as OutputFile::check.
  static Result<RowFile> create(const std::filesystem::path& path);
  ~RowFile();
  RowFile(RowFile&&) = default;
  RowFile& operator=(RowFile&&) = delete;

  Status add(std::string_view line);
  // Keeps the lines for which `keep` has true, in their order, and puts the file in its place.
  Status publish(const std::vector<bool>& keep);

 private:
  RowFile(OutputFile output, std::filesystem::path temp, FileHandle file)
      : output_(std::move(output)), temp_(std::move(temp)), file_(std::move(file)) {}
  Status flush();
  Status copy_to_stream();
  Status move_down(std::uint64_t from, std::uint64_t to, std::uint64_t bytes);

  OutputFile output_;
  std::filesystem::path temp_;
  FileHandle file_;
  std::string waiting_;
  std::vector<std::uint64_t> lines_;  // bytes of each
};

}  // namespace yeto::data
