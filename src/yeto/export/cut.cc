// SPDX-License-Identifier: Apache-2.0
#include "yeto/export/cut.h"

#include <algorithm>

#include "yeto/base/digest.h"
#include "yeto/base/format.h"
#include "yeto/base/place.h"
#include "yeto/export/temporary_folder.h"
#include "yeto/store/remote_store.h"
#include "yeto/tensor/values.h"

namespace yeto::exporting {
namespace {

namespace fs = std::filesystem;

constexpr const char* kCutDescription = "description.bin";
// Seen from islands/N/snapshots/step-S of a run folder.
constexpr const char* kRunDescription = "../../../../description.safetensors";

// Adds a rank's rows to the shapes. False if they do not fit those of the ranks before it.
bool add_rows(const weights::SafetensorsView& rank, std::vector<weights::TensorInfo>& tensors) {
  for (weights::TensorInfo& whole : tensors) {
    const weights::TensorInfo* const part = rank.find(whole.name);
    if (part == nullptr || part->dtype != whole.dtype || part->shape.size() != whole.shape.size()) {
      return false;
    }
    if (!whole.shape.empty()) {
      if (!std::equal(whole.shape.begin() + 1, whole.shape.end(), part->shape.begin() + 1)) {
        return false;
      }
      whole.shape.front() += part->shape.front();
    }
  }
  return rank.tensors().size() == tensors.size();
}

Result<Cut> open_cut_folder(const fs::path& folder) {
  Cut out;
  YETO_ASSIGN(out.snapshot, store::read_snapshot(folder));
  std::map<std::string, std::string> digests;
  for (const store::Snapshot::File& file : out.snapshot.files) {
    digests[file.name] = file.sha256;
  }
  out.is_rl = digests.contains(kCutDescription);
  const fs::path description = folder / (out.is_rl ? kCutDescription : kRunDescription);
  if (std::error_code problem; !out.is_rl && !fs::exists(description, problem)) {
    return fail(ErrorCode::kNotFound, "the snapshot has no description of the trained model",
                folder.string(), "use the output that an island saved, or yeto rl export");
  }
  const auto check = [&](const std::string& name, ByteView bytes) {
    return hex(sha256(bytes)) == digests[name]
               ? Status()
               : fail(ErrorCode::kDamaged, name + " does not match its checksum", folder.string());
  };
  const auto file_of = [](std::size_t rank) { return strf("params-{}.safetensors", rank); };
  YETO_ASSIGN(out.description, read_text_file(description, std::size_t{1} << 36));
  // All are opened before any is read, because a trainer that continues prunes its cuts.
  while (out.ranks.empty() || digests.contains(file_of(out.ranks.size()))) {
    YETO_ASSIGN(auto file, weights::SafetensorsFile::open(folder / file_of(out.ranks.size())));
    out.ranks.push_back(std::move(file));
  }
  YETO_TRY(out.is_rl ? check(kCutDescription, as_bytes_view(out.description)) : Unit{});
  out.tensors = out.ranks.front().view().tensors();
  for (std::size_t rank = 0; rank < out.ranks.size(); ++rank) {
    const weights::SafetensorsFile& file = out.ranks[rank];
    YETO_TRY(check(file_of(rank), file.bytes()));
    file.release(file.bytes());
    if (rank > 0
            ? !add_rows(file.view(), out.tensors)
            : !std::ranges::all_of(out.tensors, is_weight_dtype, &weights::TensorInfo::dtype)) {
      return fail(ErrorCode::kDamaged, file_of(rank) + " has tensors of the wrong shape or type",
                  folder.string());
    }
  }
  return out;
}

}  // namespace

void Cut::read(std::string_view name, std::uint64_t first, std::span<float> out) const {
  for (const weights::SafetensorsFile& file : ranks) {
    const weights::TensorInfo& part = *file.view().find(name);
    const std::uint64_t width = dtype_bytes(part.dtype);
    const std::uint64_t values = (part.end - part.begin) / width;
    if (first < values && !out.empty()) {
      const std::uint64_t count = std::min<std::uint64_t>(values - first, out.size());
      const ByteView bytes = file.view().bytes(part).subspan(first * width, count * width);
      decode_values(part.dtype, bytes, out.first(count));
      file.release(bytes);
      out = out.subspan(count);
    }
    first -= std::min(first, values);
  }
}

Result<Cut> open_cut(const std::string& place) {
  if (!Place(place).is_url()) {
    return open_cut_folder(place);
  }
  YETO_ASSIGN(const auto objects, store::open_store(place.substr(0, place.rfind('/'))));
  YETO_ASSIGN(store::Snapshot cut,
              store::read_snapshot(*objects, std::atoll(place.c_str() + (place.rfind('-') + 1))));
  std::erase_if(cut.files, [](const store::Snapshot::File& file) {
    return file.name != kCutDescription && !file.name.starts_with("params-");
  });
  YETO_ASSIGN(const TemporaryFolder copy, TemporaryFolder::make());  // Open files outlive it.
  YETO_TRY(store::download_snapshot(*objects, cut, copy.path()));
  return open_cut_folder(copy.path() / store::snapshot_name(cut.step));
}

}  // namespace yeto::exporting
