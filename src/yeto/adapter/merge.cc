// SPDX-License-Identifier: Apache-2.0
#include "yeto/adapter/merge.h"

#include <fcntl.h>

#include <algorithm>
#include <atomic>
#include <cerrno>
#include <map>
#include <memory>
#include <sstream>
#include <utility>

#include "yeto/adapter/model_files.h"
#include "yeto/adapter/model_identity.h"
#include "yeto/adapter/tensor_maker.h"
#include "yeto/adapter/unrepaired_merge.h"
#include "yeto/artifact/draft.h"
#include "yeto/base/files.h"
#include "yeto/base/format.h"
#include "yeto/base/thread.h"
#include "yeto/weights/piece_file.h"

namespace yeto::adapter {
namespace {

namespace fs = std::filesystem;

constexpr std::string_view kProgressName = "merge_progress.txt";

// The draft is synced as a whole before it counts.
Status write_draft_file(const fs::path& path, std::string_view text) {
  const FileHandle file(::open(path.c_str(), O_WRONLY | O_CREAT | O_TRUNC | O_CLOEXEC, 0644));
  if (!file) {
    return fail(io_error("cannot create file", path.string(), errno));
  }
  return write_all(file.get(), as_bytes_view(text), path);
}

Error other_base_error(const artifact::BasePart& expected, const ModelIdentity& found,
                       const fs::path& place) {
  Error error{
      ErrorCode::kDamaged,
      strf("the adapter was trained on a different base model: expected digest {}, found {}",
           hex(expected.tree_sha256.value_or(Sha256{})), hex(found.digest)),
      place.string(), "pass the model that it was trained on with --base PATH"};
  if (expected.weights_sha256 == found.weights_sha256) {
    error.what += "; only the configuration or the tokenizer differs";
    error.hint += "; to use this one, pass the copy that yeto merge MODEL --out DIR makes of it";
  } else if (expected.text_sha256 == found.text_sha256) {
    error.what += "; only the weights differ";
  } else if (found.is_unchanged_merge) {
    error.hint +=
        "; if that model was merged with nearest rounding, merge it again with --rounding nearest";
  }
  return error;
}

// The base's content is read a second time, beside the merge, to see that it is the right one. A
// whole model is read to record what its copy stands for.
class BaseCheck {
 public:
  explicit BaseCheck(const MergeJob& job) {
    thread_ = JoiningThread([this, &job] {
      const bool with_code = job.whole_model || artifact::ran_base_code(job.manifest);
      found_ = identify_model(job.base.path(), with_code, &stopped_);
      if (found_ && !job.whole_model && !found_->matches(job.manifest.base)) {
        found_ = fail(other_base_error(job.manifest.base, *found_, job.base.path()));
      }
      failed_ = !found_;
    });
  }
  ~BaseCheck() { stopped_ = true; }
  BaseCheck(const BaseCheck&) = delete;
  BaseCheck& operator=(const BaseCheck&) = delete;

  bool has_failed() const { return failed_; }
  Result<ModelIdentity> wait() {
    thread_.join();
    return found_;
  }

 private:
  std::atomic<bool> stopped_ = false;
  std::atomic<bool> failed_ = false;
  Result<ModelIdentity> found_;
  JoiningThread thread_;
};

// Which files of an unfinished merge are whole, and what it was a merge of.
struct Progress {
  Sha256 inputs{};
  bool changed = false;  // some value differs from the base's
  RoundingSums sums;
  artifact::Files files;

  std::string text() const {
    std::string out = strf("{} {}\n", hex(inputs), changed ? 1 : 0);
    out += strf("{:.17g} {:.17g} {:.17g} {} {}\n", sums.update_squares, sums.error_squares,
                sums.error_times_update, sums.nearest_values, sums.stochastic_values);
    for (const auto& [name, file] : files) {
      out += strf("{} {} {}\n", hex(file.sha256), file.bytes, name);
    }
    return out;
  }
  // False if the text is not that of a merge with these inputs.
  bool read(const std::string& text) {
    std::istringstream lines(text);
    std::string digest;
    lines >> digest >> changed >> sums.update_squares >> sums.error_squares >>
        sums.error_times_update >> sums.nearest_values >> sums.stochastic_values;
    if (!lines || digest != hex(inputs)) {
      return false;
    }
    artifact::FileEntry file;
    for (std::string name; lines >> digest >> file.bytes >> name;) {
      const Bytes sha256 = from_hex(digest).value_or(Bytes());
      if (sha256.size() != file.sha256.size()) {
        return false;
      }
      std::copy(sha256.begin(), sha256.end(), file.sha256.begin());
      files.emplace(name, file);
    }
    return true;
  }
};

// All that decides the bytes of the result; the base's files by size and time.
Sha256 inputs_of(const MergeJob& job, const MergeOptions& options) {
  Sha256Stream digest;
  const auto add = [&](std::string_view text) { digest.update(as_bytes_view(text)); };
  add(job.manifest.parent ? hex(job.manifest.parent->tree_sha256.value_or(Sha256{})) : "");
  add(strf(" {} {} {}\n", options.nf4_base, job.plan.tied, static_cast<int>(options.rounding)));
  for (const weights::Shard& shard : job.shards) {
    add(shard.name);
    digest.update(shard.head.bytes);
  }
  for (const std::string& name : job.base.files()) {
    std::error_code error;
    const fs::path path = job.base.path() / name;
    add(strf("{} {} {}\n", name, fs::file_size(path, error),
             fs::last_write_time(path, error).time_since_epoch().count()));
  }
  return digest.finish();
}

class Merge {
 public:
  Merge(const MergeJob& job, const MergeOptions& options)
      : job_(job), options_(options), work_(options.workers) {
    for (const MergedTensor& tensor : job.plan.tensors) {
      by_name_.emplace(tensor.info.name, &tensor);
    }
    progress_.inputs = inputs_of(job, options);
  }

  Result<artifact::Manifest> run() {
    YETO_ASSIGN(artifact::Draft draft, begin());
    Result<artifact::Manifest> done = make(draft);
    const bool may_go_on =
        !done && (done.error().code == ErrorCode::kIo || done.error().code == ErrorCode::kClosed);
    if (may_go_on && !progress_.files.empty()) {
      draft.keep();
      Error error = std::move(done).error();
      error.hint =
          strf("{} of {} weight files are complete; run the same command with --resume to continue",
               progress_.files.size(), job_.shards.size());
      return fail(std::move(error));
    }
    return done;
  }

 private:
  // What an earlier merge has left is taken only if its digests are still right.
  Result<artifact::Draft> begin() {
    if (options_.resume) {
      YETO_ASSIGN(artifact::Draft draft, artifact::Draft::begin(options_.out, {.go_on = true}));
      const Result<std::string> text = read_text_file(draft.folder() / kProgressName);
      if (text && progress_.read(*text) && are_whole(draft.folder())) {
        YETO_TRY(remove_others(draft.folder()));
        return draft;
      }
      progress_.files.clear();
      progress_.changed = false;
      progress_.sums = {};
      draft.discard();
    }
    return artifact::Draft::begin(options_.out);
  }

  bool are_whole(const fs::path& folder) const {
    std::vector<std::string> names;
    for (const auto& [name, file] : progress_.files) {
      names.push_back(name);
    }
    const Result<artifact::Files> found = artifact::digest_files(folder, names);
    return found && *found == progress_.files;
  }

  // Half a file may have any name.
  Status remove_others(const fs::path& folder) const {
    std::error_code error;
    for (const fs::directory_entry& entry : fs::directory_iterator(folder, error)) {
      const std::string name = entry.path().filename().string();
      if (name != kProgressName && !progress_.files.contains(name)) {
        fs::remove_all(entry.path(), error);
      }
    }
    return error ? Status(fail(io_error("cannot clear folder", folder.string(), error.value())))
                 : Unit{};
  }

  Result<artifact::Manifest> make(artifact::Draft& draft) {
    const fs::path& folder = draft.folder();
    BaseCheck check(job_);
    changed_ = progress_.changed;
    for (const weights::Shard& shard : job_.shards) {
      if (!progress_.files.contains(shard.name)) {
        const Result<weights::FileDigest> written = write(shard, folder, check);
        if (check.has_failed()) {
          return fail(check.wait().error());
        }
        YETO_TRY(written);
        progress_.files[shard.name] = {written->bytes, written->sha256};
        progress_.changed = changed_;
        YETO_TRY(write_draft_file(folder / kProgressName, progress_.text()));
      } else {
        bytes_ += progress_.files[shard.name].bytes;
      }
    }
    if (!changed_ && !options_.allow_unchanged && !job_.whole_model) {
      return fail(ErrorCode::kModel,
                  strf("the adapter's changes are too small to alter any weight in {}",
                       dtype_word(job_.dtype)),
                  options_.adapter.string(), "use --dtype fp32, or train longer");
    }
    YETO_TRY(write_small_files(folder));
    artifact::Manifest manifest = result_manifest();
    YETO_ASSIGN(const ModelIdentity source, check.wait());
    if (!job_.whole_model && !manifest.base.tree_sha256) {
      manifest.base.tree_sha256 = source.digest;
      manifest.base.weights_sha256 = source.weights_sha256;
      manifest.base.text_sha256 = source.text_sha256;
    }
    YETO_ASSIGN(manifest.merge->same_model_as,
                job_.whole_model ? digests_of_original(source) : unrepaired_digests(folder));
    std::error_code ignored;
    fs::remove(folder / kProgressName, ignored);
    return draft.publish(
        std::move(manifest),
        {.digested = progress_.files, .rules = {}, .key = options_.key ? &*options_.key : nullptr});
  }

  Result<weights::FileDigest> write(const weights::Shard& shard, const fs::path& folder,
                                    const BaseCheck& check) {
    const std::vector<weights::TensorInfo>& tensors = shard.head.tensors;
    std::vector<std::unique_ptr<TensorMaker>> makers;
    std::vector<std::size_t> ends;  // of each tensor's pieces
    for (const weights::TensorInfo& tensor : tensors) {
      makers.push_back(
          std::make_unique<TensorMaker>(*by_name_.at(tensor.name), options_.rounding, changed_));
      ends.push_back((ends.empty() ? 0 : ends.back()) + makers.back()->pieces());
    }
    weights::Pieces pieces;
    pieces.count = ends.empty() ? 0 : ends.back();
    pieces.make = [&](std::size_t piece, std::size_t worker) -> Result<weights::Piece> {
      if (check.has_failed() || (options_.go_on && !options_.go_on(bytes_))) {
        return fail(ErrorCode::kClosed, "the merge was interrupted");
      }
      const auto at = static_cast<std::size_t>(std::upper_bound(ends.begin(), ends.end(), piece) -
                                               ends.begin());
      const std::size_t own = piece - (at == 0 ? 0 : ends[at - 1]);
      YETO_ASSIGN(const ByteView bytes, makers[at]->make(own, work_[worker]));
      bytes_ += bytes.size();
      return weights::Piece{
          shard.head.bytes.size() + tensors[at].begin + own * makers[at]->piece_bytes(), bytes};
    };
    YETO_ASSIGN(
        const weights::FileDigest written,
        weights::write_pieces(folder / shard.name, shard.head.bytes, pieces, options_.workers));
    for (const std::unique_ptr<TensorMaker>& maker : makers) {
      progress_.sums += maker->rounding_sums();
    }
    return written;
  }

  Status write_small_files(const fs::path& folder) const {
    const ConfigChanges changes{job_.dtype,
                                job_.plan.tied == "untie" ? std::optional(false) : std::nullopt,
                                job_.plan.vocabulary};
    YETO_TRY(weights::write_index(folder, job_.shards));
    return write_model_files(options_.adapter, job_.base_files, folder, changes);
  }

  // None if the copy has other values.
  std::vector<Sha256> digests_of_original(const ModelIdentity& original) const {
    for (const weights::TensorRef& tensor : job_.base.tensors()) {
      if (tensor.quantized || by_name_.at(tensor.info->name)->info.dtype != tensor.info->dtype) {
        return {};
      }
    }
    std::vector<Sha256> out = model_digests(original.files);
    out.insert(out.end(), original.same_model_as.begin(), original.same_model_as.end());
    return out;
  }

  Result<std::vector<Sha256>> unrepaired_digests(const fs::path& folder) const {
    YETO_ASSIGN(artifact::Files files,
                unrepaired_text_files(options_.adapter, job_.base_files, folder));
    files.insert(progress_.files.begin(), progress_.files.end());
    return model_digests(std::move(files));
  }

  artifact::Manifest result_manifest() const {
    artifact::Manifest out = job_.manifest;
    out.kind = "merged-model";
    out.merge->rounding = progress_.sums.method();
    out.merge->update_kept = progress_.sums.kept();
    out.merge->rounding_noise = progress_.sums.noise();
    if (!job_.plan.tied.empty()) {
      out.merge->tied = job_.plan.tied;
    }
    return out;
  }

  const MergeJob& job_;
  const MergeOptions& options_;
  std::map<std::string_view, const MergedTensor*> by_name_;
  std::vector<Workspace> work_;  // of each worker
  Progress progress_;
  std::atomic<bool> changed_ = false;
  std::atomic<std::uint64_t> bytes_ = 0;
};

}  // namespace

Result<artifact::Manifest> run_merge(const MergeJob& job, const MergeOptions& options) {
  return Merge(job, options).run();
}

}  // namespace yeto::adapter
