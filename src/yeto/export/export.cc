// SPDX-License-Identifier: Apache-2.0
#include "yeto/export/export.h"

#include <algorithm>
#include <cstring>
#include <map>
#include <optional>
#include <utility>
#include <vector>

#include "yeto/adapter/model_config.h"
#include "yeto/artifact/description.h"
#include "yeto/artifact/draft.h"
#include "yeto/artifact/pipeline.h"
#include "yeto/artifact/versions.h"
#include "yeto/base/capture.h"
#include "yeto/base/files.h"
#include "yeto/base/format.h"
#include "yeto/base/json_impl.h"
#include "yeto/base/log.h"
#include "yeto/base/place.h"
#include "yeto/base/process.h"
#include "yeto/export/cut.h"
#include "yeto/export/source.h"
#include "yeto/export/stored_layout.h"
#include "yeto/export/weight_rounding.h"
#include "yeto/store/remote_store.h"
#include "yeto/tensor/values.h"
#include "yeto/weights/model_folder.h"
#include "yeto/weights/piece_file.h"
#include "yeto/weights/quantized_weight.h"

namespace yeto::exporting {
namespace {

namespace fs = std::filesystem;

constexpr std::uint64_t kPieceValues = std::uint64_t{1} << 20;

// The tensors of a checkpoint, put together from the pieces that its fragments hold.
class Tensors {
 public:
  explicit Tensors(const Source& source) : source_(source), parts_(source.layout.tensors.size()) {
    for (std::size_t i = 0; i < parts_.size(); ++i) {
      by_name_.emplace(source.layout.tensors[i].name, i);
    }
    for (std::size_t i = 0; i < source.layout.fragments.size(); ++i) {
      for (const Piece& piece : source.layout.fragments[i].pieces) {
        parts_[piece.tensor].push_back({i, piece});
      }
    }
  }
  // Copies the values of a tensor from `first` on.
  void read(std::string_view name, std::uint64_t first, std::span<float> out) const {
    const std::uint64_t end = first + out.size();
    for (const Part& part : parts_[by_name_.at(name)]) {
      const std::uint64_t from = std::max(first, part.piece.first);
      const std::uint64_t to = std::min(end, part.piece.first + part.piece.count);
      if (from < to) {
        const ByteView values = source_.values[part.fragment].subspan(
            (part.piece.offset + from - part.piece.first) * sizeof(float),
            (to - from) * sizeof(float));
        std::memcpy(out.data() + (from - first), values.data(), values.size());
        source_.fragments[part.fragment].release(values);
      }
    }
  }

 private:
  struct Part {
    std::size_t fragment = 0;
    Piece piece;
  };
  const Source& source_;
  std::vector<std::vector<Part>> parts_;  // of each tensor
  std::map<std::string_view, std::size_t> by_name_;
};

// Some values of a tensor in a file.
struct Slice {
  const weights::TensorInfo* tensor = nullptr;
  std::uint64_t first = 0;
  std::uint64_t count = 0;
};

std::vector<Slice> slices_of(const std::vector<weights::TensorInfo>& tensors) {
  std::vector<Slice> out;
  for (const weights::TensorInfo& tensor : tensors) {
    const std::uint64_t values = (tensor.end - tensor.begin) / dtype_bytes(tensor.dtype);
    for (std::uint64_t first = 0; first < values; first += kPieceValues) {
      out.push_back({&tensor, first, std::min(kPieceValues, values - first)});
    }
  }
  return out;
}

template <class Values>
Status write_shard(const Values& tensors, const StoredLayout& layout, const weights::Shard& shard,
                   const fs::path& folder, const ExportOptions& options, WeightRounding& rounding) {
  std::vector<std::pair<std::vector<float>, Bytes>> buffers(options.workers);  // of each worker
  const std::vector<Slice> slices = slices_of(shard.head.tensors);
  weights::Pieces pieces;
  pieces.count = slices.size();
  pieces.make = [&](std::size_t piece, std::size_t worker) -> Result<weights::Piece> {
    if (options.go_on && !options.go_on()) {
      return fail(ErrorCode::kClosed, "the export was interrupted");
    }
    const Slice& slice = slices[piece];
    const std::uint64_t width = dtype_bytes(slice.tensor->dtype);
    auto& [values, bytes] = buffers[worker];
    const std::string& name = slice.tensor->name;
    const std::uint64_t offset =
        shard.head.bytes.size() + slice.tensor->begin + slice.first * width;
    if (const auto frozen = layout.frozen.find(name); frozen != layout.frozen.end()) {
      if (frozen->second.quantized) {
        values.resize(slice.count);
        bytes.resize(slice.count * width);
        weights::read_values(frozen->second, slice.first, values);
        encode_values(slice.tensor->dtype, values, bytes);
        return weights::Piece{offset, bytes};
      }
      const ByteView part =
          frozen->second.bytes().subspan(slice.first * width, slice.count * width);
      bytes.assign(part.begin(), part.end());
      frozen->second.file.release(part);
      return weights::Piece{offset, bytes};
    }
    const auto origin =
        layout.tensors.empty() ? StoredLayout::Origin{name} : layout.origins.at(name);
    values.resize(slice.count);
    bytes.resize(slice.count * width);
    tensors.read(origin.trained, origin.first + slice.first, values);
    if (!rounding.encode(*slice.tensor, slice.first, values, bytes, worker)) {
      return fail(ErrorCode::kDamaged,
                  strf("{} has NaN or infinite values in {}", slice.tensor->name,
                       dtype_name(slice.tensor->dtype)),
                  (folder / shard.name).string());
    }
    return weights::Piece{offset, bytes};
  };
  YETO_TRY(weights::write_pieces(folder / shard.name, shard.head.bytes, pieces, options.workers));
  return Unit{};
}

// The files of the weights as PEFT or Transformers name them.
Result<std::vector<weights::Shard>> plan_files(std::vector<weights::TensorInfo> tensors,
                                               bool is_adapter, std::uint64_t shard_bytes_max,
                                               const fs::path& folder) {
  DType dtype = DType::kF32;
  if (!is_adapter) {
    YETO_ASSIGN(const adapter::ModelConfig config, adapter::read_model_config(folder));
    dtype = config.dtype.value_or(dtype);
  }
  for (weights::TensorInfo& tensor : tensors) {
    tensor = {tensor.name, dtype, tensor.shape};
  }
  if (!is_adapter) {
    return weights::plan_shards(std::move(tensors), shard_bytes_max);
  }
  weights::Metadata metadata = {{"format", "pt"}};
  if (const auto text = read_text_file(folder / strf("{}.json", artifact::kLoraMetadata))) {
    metadata.emplace(artifact::kLoraMetadata, *text);
  }
  YETO_ASSIGN(weights::FileHead head, weights::layout_head(std::move(tensors), metadata));
  return std::vector<weights::Shard>{{std::string(artifact::kAdapterWeights), std::move(head)}};
}

// Adds how far the run has come to what the learner knew when it joined.
void complete(artifact::Manifest& manifest, const Source& source) {
  const sync::CoreState& state = source.manifest.state;
  manifest.run.id = source.manifest.run_id;
  manifest.run.global_step = state.global_step;
  std::uint64_t& tokens = manifest.run.tokens.emplace(0);
  artifact::CheckpointPart& part = manifest.checkpoint.emplace();
  part.sha256 = source.digest;
  part.term = state.term;
  part.global_step = state.global_step;
  part.versions = state.versions;
  for (const sync::SeatTokens& seat : state.seats) {
    tokens += seat.tokens;
    part.seats.push_back({strf(R"({{"seat":{},"tokens":{}}})", seat.seat, seat.tokens)});
  }
  if (state.cut_upload) {
    tokens = state.cut_upload->tokens;
  }
  part.ledger = artifact::JsonText{strf(R"({{"pushed":{},"merged":{},"dropped":{},"waiting":{}}})",
                                        state.ledger.pushed, state.ledger.merged,
                                        state.ledger.dropped, state.ledger.waiting)};
}

Status check_version(const Source& source, const std::string& version) {
  const std::uint64_t step = source.manifest.state.global_step;
  if (version == "last" || version == strf("{}", step)) {
    return Unit{};
  }
  return fail(ErrorCode::kNotFound, strf("the run has no version {}", version), source.place,
              strf("a version is last (step {}), best, or a step that was saved and is within "
                   "--save-total-limit; yeto status NAME --versions lists them",
                   step));
}

Status check_kind(const artifact::Manifest& manifest, const ExportOptions& options) {
  YETO_TRY(options.adapter_only ? artifact::refuse_diffusion_merge(manifest) : Unit{});
  if (options.adapter_only && manifest.kind != "adapter") {
    return fail(ErrorCode::kConflict,
                "the run was a full fine-tune, so there is no adapter to merge", options.checkpoint,
                "remove --merge");
  }
  if (!options.base.empty() && !options.adapter_only && manifest.kind.ends_with("adapter")) {
    return fail(ErrorCode::kConflict, "--base requires --merge for an adapter", "",
                "add --merge, or remove --base");
  }
  if (options.rounding != adapter::Rounding::kAuto && !options.adapter_only &&
      manifest.kind.ends_with("adapter")) {
    return fail(ErrorCode::kConflict, "an adapter is exported in fp32, so nothing is rounded", "",
                "add --merge, or remove --rounding");
  }
  return Unit{};
}

template <class Values>
Status write_weights(const Values& values, const std::vector<weights::TensorInfo>& tensors,
                     const artifact::Manifest& manifest, const fs::path& folder,
                     const ExportOptions& options) {
  YETO_ASSIGN(const StoredLayout layout,
              take_stored_layout(folder, tensors, manifest.base, options.base));
  const bool is_adapter = manifest.kind.ends_with("adapter");
  for (const auto& [name, tensor] : layout.frozen) {
    if (is_adapter && tensor.info->dtype != DType::kF32) {
      return fail(ErrorCode::kDamaged, strf("the frozen tensor {} is not float32", name),
                  options.checkpoint, "use another checkpoint of the run");
    }
  }
  const std::vector<weights::TensorInfo>& stored =
      layout.tensors.empty() ? tensors : layout.tensors;
  YETO_ASSIGN(const std::vector<weights::Shard> shards,
              is_adapter || layout.tensors.empty()
                  ? plan_files(stored, is_adapter, options.shard_bytes_max, folder)
                  : weights::plan_shards(stored, options.shard_bytes_max));
  std::vector<weights::TensorRef> base;
  if (!options.base.empty() && !is_adapter) {
    YETO_ASSIGN(base, tensors_in_base(options.base, manifest.base));
  }
  WeightRounding rounding(options.rounding, base, options.workers);
  for (const weights::Shard& shard : shards) {
    YETO_TRY(write_shard(values, layout, shard, folder, options, rounding));
  }
  rounding.log_summary();
  return weights::write_index(folder, shards);
}

// A store that is away is no reason to export an older round.
Result<Cut> open_first_intact(std::span<const std::string> places) {
  Result<Cut> cut = open_cut(places.front());
  constexpr ErrorCode kDamage[] = {ErrorCode::kDamaged, ErrorCode::kData, ErrorCode::kNotFound};
  if (cut || places.size() == 1 || std::ranges::count(kDamage, cut.error().code) == 0) {
    return cut;
  }
  log(LogLevel::kWarn, "export", "skipping {}: {}", places.front(), cut.error().what);
  return open_first_intact(places.subspan(1));
}

// As an island does when it saves a diffusion adapter. The adapter is complete without this file.
void add_comfyui_file(const fs::path& folder) {
  const Result<Captured> ran = find_python().and_then([&](const std::string& python) {
    return run_captured({python, "-m", "yeto.tasks.diffusion", "add_comfyui", folder.string()});
  });
  if (!ran || ran->exit != 0) {
    std::error_code problem;
    fs::remove_all(folder / "comfyui", problem);
    log(LogLevel::kWarn, "export",
        "write the ComfyUI file with yeto diffusion export --style comfy; it failed here: {}",
        ran ? ran->err : ran.error().what);
  }
}

void add_rl_source(const Cut& cut, artifact::Manifest& manifest) {
  auto rl = try_parse_json(manifest.others["rl"].text);
  if (!rl.is_object()) {
    rl = Json::object();
  }
  rl["rounds"] = cut.snapshot.step;
  rl["source"] = {{"kind", "cut"},
                  {"name", store::snapshot_name(cut.snapshot.step)},
                  {"sha256", hex(sha256(as_bytes_view(cut.snapshot.manifest)))}};
  manifest.others["rl"].text = rl.dump();
}

Result<artifact::Manifest> export_cut(std::span<const std::string> places,
                                      const ExportOptions& options, const fs::path& out) {
  YETO_ASSIGN(artifact::Draft draft, artifact::Draft::begin(out));
  YETO_ASSIGN(const Cut cut, open_first_intact(places));
  const std::string name = store::snapshot_name(cut.snapshot.step);
  YETO_ASSIGN(artifact::Manifest manifest,
              artifact::unpack_description(as_bytes_view(cut.description), name, draft.folder()));
  YETO_TRY(check_kind(manifest, options));
  YETO_TRY(write_weights(cut, cut.tensors, manifest, draft.folder(), options));
  if (cut.is_rl || manifest.others.contains("rl")) {
    add_rl_source(cut, manifest);
  } else {
    manifest.run.global_step = static_cast<std::uint64_t>(cut.snapshot.step);
  }
  if (manifest.kind == artifact::kDiffusionAdapter) {
    add_comfyui_file(draft.folder());
  }
  manifest.run.tokens = cut.snapshot.tokens;
  manifest.run.targets.reset();
  if (options.add_origin) {
    options.add_origin(manifest);
  }
  artifact::SealOptions seal;
  seal.key = options.key;
  seal.rules.trained = false;  // Rounds without reward variance take no step.
  return draft.publish(std::move(manifest), seal);
}

Result<artifact::Manifest> export_last(const ExportOptions& options, const fs::path& out) {
  YETO_ASSIGN(artifact::Draft draft, artifact::Draft::begin(out));
  YETO_ASSIGN(const Source source, open_source(options.checkpoint));
  YETO_TRY(check_version(source, options.version));
  YETO_ASSIGN(artifact::Manifest manifest,
              artifact::unpack_description(source.description, source.place, draft.folder()));
  YETO_TRY(check_kind(manifest, options));
  std::vector<weights::TensorInfo> tensors;
  for (const TensorSpec& tensor : source.layout.tensors) {
    if (!tensor.name.starts_with("yeto.rl/")) {  // What strict RL islands exchange beside weights.
      tensors.push_back({tensor.name, DType::kF32, tensor.shape});
    }
  }
  YETO_TRY(write_weights(Tensors(source), tensors, manifest, draft.folder(), options));
  complete(manifest, source);
  if (options.add_origin) {
    options.add_origin(manifest);
  }
  // A run whose fragments were not all merged yet may have an adapter that does nothing.
  artifact::SealOptions seal;
  seal.key = options.key;
  if (manifest.kind == artifact::kDiffusionAdapter) {
    add_comfyui_file(draft.folder());
  }
  const std::vector<std::uint64_t>& versions = source.manifest.state.versions;
  seal.rules.trained = std::find(versions.begin(), versions.end(), 0U) == versions.end();
  return draft.publish(std::move(manifest), seal);
}

Result<artifact::Manifest> export_saved(const fs::path& folder, const ExportOptions& options,
                                        const fs::path& out) {
  YETO_ASSIGN(artifact::Manifest manifest, artifact::read_manifest(folder));
  YETO_TRY(check_kind(manifest, options));
  YETO_ASSIGN(artifact::Draft draft, artifact::Draft::begin(out));
  YETO_TRY(artifact::copy_files(folder, draft.folder()));
  YETO_TRY(artifact::check_files(draft.folder(), manifest, artifact::Depth::kBytes));
  if (options.add_origin) {
    options.add_origin(manifest);
  }
  artifact::SealOptions seal;
  seal.key = options.key;
  seal.digested = manifest.files;
  seal.rules.trained = false;  // the run's first values may have been its best
  return draft.publish(std::move(manifest), seal);
}

}  // namespace

std::optional<fs::path> saved_version(const ExportOptions& options) {
  const fs::path place = options.checkpoint;
  for (const fs::path& run : {place, fs::absolute(place).lexically_normal().parent_path()}) {
    const auto checkpoint = sync::checkpoint::manifest_from_json(
        read_text_file(run / "syncer" / sync::checkpoint::kManifestName).value_or(""), "");
    const std::optional<fs::path> saved = artifact::find_saved(run, options.version);
    if (saved) {
      // The checkpoint's own step can be resharded and rounded. RL counts rounds instead.
      const bool is_checkpoint =
          checkpoint && options.version == std::to_string(checkpoint->state.global_step) &&
          !artifact::read_manifest(*saved).value_or(artifact::Manifest()).others.contains("rl");
      return is_checkpoint ? std::nullopt : saved;
    }
  }
  return std::nullopt;
}

Result<artifact::Manifest> export_checkpoint(const ExportOptions& options, const fs::path& out) {
  if (!options.cuts.empty()) {
    return export_cut(options.cuts, options, out);
  }
  if (options.version == "last" && store::read_snapshot(options.checkpoint)) {
    return export_cut({&options.checkpoint, 1}, options, out);
  }
  if (const std::optional<fs::path> folder = saved_version(options)) {
    return export_saved(*folder, options, out);
  }
  if (options.version != "best") {
    return export_last(options, out);
  }
  if (Place(options.checkpoint).is_url()) {
    return fail(ErrorCode::kConflict, "the best version is stored only in the run folder",
                options.checkpoint, "pass the run folder, or remove --version");
  }
  return fail(ErrorCode::kNotFound, "the run has not saved a best version", options.checkpoint,
              "a run saves one after an evaluation, which needs a validation set and "
              "--eval-every; an RL run saves one after its first rounds");
}

}  // namespace yeto::exporting
