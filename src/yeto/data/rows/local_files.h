// SPDX-License-Identifier: Apache-2.0
// What files of rows are called, and those of this machine. Internal to this room.
#pragma once

#include <optional>
#include <string>
#include <string_view>
#include <vector>

#include "yeto/base/result.h"
#include "yeto/data/rows/sources.h"

namespace yeto::data {

inline constexpr std::string_view kSuffixes =
    ".jsonl .ndjson .json .csv .tsv .txt (also with .gz or .zst), .parquet, .arrow";

// The suffix that says how a file is read, in lower case: ".jsonl.gz"; empty if none does.
std::string data_suffix(std::string_view name);
// The file by its name; kConfig for a suffix that nobody reads.
Result<SourceFile> file_named(const std::filesystem::path& path, const std::string& name);
// Of a folder's names those to read. kConfig if they have several suffixes, or one that nobody
// reads; kNotFound if there are none. Names without a suffix and .md files describe a data set and
// are left out.
Result<std::vector<std::string>> data_files_of(const std::vector<std::string>& names,
                                               const std::string& where);

// "a, b, c and 7 more"
std::string name_list(const std::vector<std::string>& names);

// Fills in the files of a word that names something on this machine. False if it does not.
Result<bool> find_local(Source& source);

// Replaces a leading ~, which a shell leaves alone in --flag=~/path.
std::string with_home(const std::string& place);

}  // namespace yeto::data
