// SPDX-License-Identifier: Apache-2.0
// Files of a run's folder on their way to another machine. Thread-safe. Errors are kIo.
#pragma once

#include <filesystem>

#include "yeto/fleet/relay/messages.h"
#include "yeto/fleet/run/run_paths.h"
#include "yeto/store/transfer.h"

namespace yeto::fleet {

using store::is_plain_name;

// 0 for a file that is not there.
std::uint64_t size_of(const std::filesystem::path& file);
// At most kChunkBytes; none at the end. kNotFound.
Result<std::string> read_chunk(const std::filesystem::path& file, std::uint64_t offset);
// These three make the folders that are missing.
Status append_to(const std::filesystem::path& file, std::string_view bytes);
Status put_file(const std::filesystem::path& file, std::string_view bytes, unsigned mode = 0644);
Status move_file(const std::filesystem::path& from, const std::filesystem::path& to);

// The file `place`, or all below that folder, by their names from `root`, sorted.
std::vector<FileEntry> files_in(const std::filesystem::path& root,
                                const std::filesystem::path& place);
// What status, logs and plot read, and the next controller needs. The state comes first, so that no
// other is older than it.
std::vector<FileEntry> shown_files(const RunPaths& paths);
// Removes the half line at the end of each mirrored tape, metrics file and node log, so that a new
// head continues them from the same byte as this folder.
void drop_incomplete_lines(const RunPaths& paths);

}  // namespace yeto::fleet
