// SPDX-License-Identifier: Apache-2.0
#include "yeto/export/source.h"

#include <algorithm>
#include <filesystem>
#include <optional>

#include "yeto/base/files.h"
#include "yeto/base/format.h"
#include "yeto/base/json_text.h"
#include "yeto/base/place.h"
#include "yeto/export/temporary_folder.h"
#include "yeto/store/object_store.h"
#include "yeto/store/remote_store.h"
#include "yeto/sync/jobs/checkpoint_copy.h"

namespace yeto::exporting {
namespace {

namespace fs = std::filesystem;
namespace checkpoint = sync::checkpoint;

constexpr const char* kCheckpointFolder = "syncer";  // in a run folder

Result<fs::path> find_checkpoint(const std::string& place) {
  std::error_code problem;
  for (const fs::path& folder : {fs::path(place) / kCheckpointFolder, fs::path(place)}) {
    if (fs::exists(folder / checkpoint::kManifestName, problem)) {
      return folder;
    }
  }
  return fail(ErrorCode::kNotFound, "there is no checkpoint", place,
              "pass a run folder, its syncer/ folder, or the URL of a checkpoint copy; a run "
              "writes its first checkpoint once the syncer has the initial weights");
}

// "model.a, model.b and 12 more"
std::string tensors_in(const Layout& layout, std::size_t fragment) {
  constexpr std::size_t kNamed = 3;
  const std::vector<Piece>& pieces = layout.fragments[fragment].pieces;
  std::string out;
  for (std::size_t i = 0; i < std::min(kNamed, pieces.size()); ++i) {
    out += strf("{}{}", i == 0 ? "" : ", ", layout.tensors[pieces[i].tensor].name);
  }
  return pieces.size() > kNamed ? strf("{} and {} more", out, pieces.size() - kNamed) : out;
}

tl::unexpected<Error> damaged(const Source& source, std::size_t fragment, std::string_view what) {
  return fail(ErrorCode::kDamaged,
              strf("the checkpoint is damaged: a file {}; it contains {}", what,
                   tensors_in(source.layout, fragment)),
              strf("{}/{}", source.place, source.manifest.fragments[fragment].name),
              "use another copy of the checkpoint, or the output that an island saved");
}

Result<Source> open_files(const fs::path& folder, const std::string& manifest) {
  YETO_ASSIGN(const auto store, store::LocalFolder::open(folder));
  Source out;
  out.place = folder.string();
  out.digest = sha256(as_bytes_view(manifest));
  YETO_ASSIGN(out.manifest, checkpoint::manifest_from_json(
                                manifest, (folder / checkpoint::kManifestName).string()));
  YETO_ASSIGN(out.layout, checkpoint::read_layout(*store, out.manifest));
  for (std::size_t i = 0; i < out.manifest.fragments.size(); ++i) {
    auto file = weights::SafetensorsFile::open(folder / out.manifest.fragments[i].name);
    if (!file && checkpoint::is_bucket_file(out.manifest.fragments[i].name)) {
      return fail(ErrorCode::kNotFound, "the weights of this checkpoint are in the run's bucket",
                  out.place, "pass the run's name, or the URL of its --checkpoint-copy");
    }
    if (!file) {
      return damaged(out, i, strf("cannot be used ({})", file.error().what));
    }
    out.fragments.push_back(std::move(*file));
  }
  if (!out.manifest.description) {
    return fail(
        ErrorCode::kNotFound, "the checkpoint has no description of the trained model", out.place,
        "the learners ran without --run-dir, were of an earlier version, or trained the model in a "
        "different form than it is stored in; use the output that an island saved");
  }
  YETO_ASSIGN(out.description, checkpoint::read_description(*store, out.manifest));
  return out;
}

// A syncer that goes on removes old files as soon as a newer checkpoint is whole. If there is none
// newer, the files are damaged.
Result<Source> open_folder(const fs::path& folder) {
  for (std::string before;;) {
    YETO_ASSIGN(std::string manifest,
                read_json_text(folder / checkpoint::kManifestName, checkpoint::kMaxManifestBytes));
    Result<Source> source = open_files(folder, manifest);
    if (source || manifest == before) {
      return source;
    }
    before = std::move(manifest);
  }
}

// The optimizer state stays behind if it has files of its own.
Status fetch_weights(const store::ObjectStore& target, const checkpoint::CopyFound& found,
                     store::ObjectStore& here) {
  YETO_TRY(checkpoint::fetch_copy(target, found, "", here));
  YETO_ASSIGN(const auto manifest, checkpoint::read_manifest(here));
  return manifest ? checkpoint::fetch_bucket_files(target, manifest->fragments, here) : Unit{};
}

Status download(const std::string& url, const fs::path& folder) {
  YETO_ASSIGN(const auto target, store::RemoteStore::open(url));
  YETO_ASSIGN(const auto here, store::LocalFolder::open(folder));
  for (std::string before;;) {
    YETO_ASSIGN(const checkpoint::CopyFound found, checkpoint::look_at_copy(*target));
    if (found.newest_manifest.empty()) {
      return fail(ErrorCode::kNotFound, "there is no checkpoint", url,
                  "pass the URL that the syncer copies checkpoints to (--checkpoint-copy)");
    }
    const Status fetched = fetch_weights(*target, found, *here);
    if (fetched || found.newest_manifest == before) {
      return fetched;
    }
    before = found.newest_manifest;
  }
}

Status check_fragment(Source& source, std::size_t fragment) {
  const checkpoint::FileEntry& entry = source.manifest.fragments[fragment];
  const weights::SafetensorsFile& file = source.fragments[fragment];
  const ByteView bytes = file.bytes();
  const bool same = bytes.size() == entry.bytes && sha256(bytes) == entry.sha256;
  file.release(bytes);
  if (!same) {
    return damaged(source, fragment, "does not match the SHA-256 in the manifest");
  }
  const weights::TensorInfo* const params = file.view().find("params");
  const std::uint64_t wanted = source.layout.fragments[fragment].values * sizeof(float);
  if (params == nullptr || params->dtype != DType::kF32 || params->end - params->begin != wanted) {
    return damaged(source, fragment, "does not match the tensor layout");
  }
  source.values.push_back(file.view().bytes(*params));
  return Unit{};
}

}  // namespace

Result<Source> open_source(const std::string& place) {
  const bool is_far = Place(place).is_url();
  std::optional<TemporaryFolder> copy;  // its files stay as long as they are open
  fs::path folder;
  if (is_far) {
    YETO_ASSIGN(TemporaryFolder made, TemporaryFolder::make());
    folder = copy.emplace(std::move(made)).path();
    YETO_TRY(download(place, folder));
  } else {
    YETO_ASSIGN(folder, find_checkpoint(place));
  }
  YETO_ASSIGN(Source source, open_folder(folder));
  if (is_far) {
    source.place = place;
  }
  for (std::size_t i = 0; i < source.fragments.size(); ++i) {
    YETO_TRY(check_fragment(source, i));
  }
  return source;
}

}  // namespace yeto::exporting
