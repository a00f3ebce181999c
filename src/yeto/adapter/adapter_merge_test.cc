// SPDX-License-Identifier: Apache-2.0
// Goal: a merge gives a whole model or leaves no trace, goes on where it was killed, and refuses by
// name what would give a wrong model. Method: a model of four small tensors in several files, a
// process killed at each of its calls, and one fault at a time. Values are compared with PEFT's in
// tests/results/test_merge.py.
#include "yeto/adapter/merge.h"

#include <gtest/gtest.h>
#include <sys/resource.h>
#include <sys/wait.h>
#include <unistd.h>

#include <csignal>
#include <limits>
#include <map>

#include "yeto/artifact/key_testing.h"
#include "yeto/artifact/manifest.h"
#include "yeto/base/files.h"
#include "yeto/base/folder_testing.h"
#include "yeto/base/format.h"
#include "yeto/base/kill_testing.h"
#include "yeto/base/rng.h"

namespace yeto::adapter {
namespace {

namespace fs = std::filesystem;

constexpr std::uint64_t kHidden = 6;
constexpr std::uint64_t kWide = 10;
constexpr std::uint64_t kRank = 2;

struct Tensor {
  std::string name;
  std::vector<std::uint64_t> shape;
  std::vector<float> values;
};

Tensor random_tensor(std::string name, std::vector<std::uint64_t> shape) {
  Rng rng(std::hash<std::string>()(name));
  std::vector<float> values(weights::tensor_bytes(DType::kU8, shape));
  for (float& value : values) {
    value = static_cast<float>(rng.uniform() - 0.5);
  }
  return {std::move(name), std::move(shape), std::move(values)};
}

void put_tensors(const fs::path& path, const std::vector<Tensor>& tensors) {
  std::vector<weights::TensorOut> out;
  for (const Tensor& tensor : tensors) {
    out.push_back({tensor.name, DType::kF32, tensor.shape,
                   as_bytes_view(std::span<const float>(tensor.values))});
  }
  ASSERT_TRUE(weights::write_safetensors(path, out, {}));
}

class MergeTest : public ::testing::Test {
 protected:
  void SetUp() override {
    fs::create_directories(base_);
    fs::create_directories(adapter_);
    ASSERT_TRUE(write_file_atomic(base_ / "config.json",
                                  R"({"model_type": "llama", "tie_word_embeddings": true,
                                   "vocab_size": 12, "quantization_config": {"bits": 4}})"));
    ASSERT_TRUE(write_file_atomic(base_ / "tokenizer_config.json", "{}"));
    ASSERT_TRUE(write_file_atomic(adapter_ / kAdapterConfig,
                                  R"({"peft_type": "LORA", "r": 2, "lora_alpha": 3})"));
    put_base();
    put_adapter();
    options_.adapter = adapter_;
    options_.base = base_;
    options_.out = folder_ / "out";
    options_.shard_bytes_max = 1000;  // two or three files
  }
  void put_base() const { put_tensors(base_ / "model.safetensors", model_); }
  void put_adapter() const { put_tensors(adapter_ / kAdapterWeights, trained_); }

  Result<artifact::Manifest> merge() const {
    YETO_ASSIGN(const MergeJob job, prepare_merge(options_));
    return run_merge(job, options_);
  }
  // The refusal, which leaves nothing behind.
  Error refusal() const {
    const Result<artifact::Manifest> merged = merge();
    EXPECT_FALSE(merged);
    EXPECT_EQ(names(), (std::set<std::string>{"adapter", "base"}));
    return merged ? Error{} : merged.error();
  }
  std::set<std::string> names() const {
    std::set<std::string> out;
    for (const fs::directory_entry& entry : fs::directory_iterator(folder_.path())) {
      out.insert(entry.path().filename().string());
    }
    return out;
  }
  std::vector<float> merged_tensor(const std::string& name) const {
    const Result<weights::ModelFolder> model = weights::ModelFolder::open(options_.out);
    EXPECT_TRUE(model) << model.error().text();
    const weights::TensorRef* tensor = model->find(name);
    EXPECT_NE(tensor, nullptr) << name;
    return tensor->file.view()
        .read_f32(name, weights::tensor_bytes(DType::kU8, tensor->info->shape))
        .value();
  }
  Tensor& find(std::vector<Tensor>& tensors, std::string_view part) const {
    return *std::find_if(tensors.begin(), tensors.end(),
                         [&](const Tensor& one) { return one.name.find(part) != one.name.npos; });
  }

  const testing::TemporaryFolder folder_;
  const fs::path base_ = folder_ / "base";
  const fs::path adapter_ = folder_ / "adapter";
  std::vector<Tensor> model_ = {
      random_tensor("model.embed_tokens.weight", {12, kHidden}),
      random_tensor("model.layers.0.mlp.up_proj.weight", {kWide, kHidden}),
      random_tensor("model.layers.0.mlp.down_proj.weight", {kHidden, kWide}),
      random_tensor("model.norm.weight", {kHidden}),
  };
  std::vector<Tensor> trained_ = {
      random_tensor("base_model.model.model.layers.0.mlp.up_proj.lora_A.weight", {kRank, kHidden}),
      random_tensor("base_model.model.model.layers.0.mlp.up_proj.lora_B.weight", {kWide, kRank}),
  };
  MergeOptions options_;
};

TEST_F(MergeTest, TheChangeIsAddedAndTheRestKeepsItsBytes) {
  const Result<artifact::Manifest> manifest = merge();
  ASSERT_TRUE(manifest) << manifest.error().text();
  EXPECT_EQ(manifest->kind, "merged-model");
  EXPECT_EQ(manifest->merge->merged_into, "fp32");
  EXPECT_TRUE(artifact::check_files(options_.out, *manifest, artifact::Depth::kBytes));
  const std::vector<float>& w = find(model_, "up_proj").values;
  const std::vector<float>& a = trained_[0].values;
  const std::vector<float>& b = trained_[1].values;
  const std::vector<float> merged = merged_tensor("model.layers.0.mlp.up_proj.weight");
  for (std::size_t i = 0; i < kWide; ++i) {
    for (std::size_t j = 0; j < kHidden; ++j) {
      const float sum = b[i * kRank] * a[j] + b[i * kRank + 1] * a[kHidden + j];
      ASSERT_FLOAT_EQ(merged[i * kHidden + j], w[i * kHidden + j] + 1.5F * sum);
    }
  }
  EXPECT_EQ(merged_tensor("model.norm.weight"), find(model_, "norm").values);
  const std::string config = *read_text_file(options_.out / "config.json");
  EXPECT_EQ(config.find("quantization"), std::string::npos) << config;
  EXPECT_NE(config.find("\"dtype\": \"float32\""), std::string::npos) << config;
  EXPECT_TRUE(fs::exists(options_.out / "tokenizer_config.json"));
  EXPECT_EQ(names(), (std::set<std::string>{"adapter", "base", "out"}));
}

TEST_F(MergeTest, KilledAtAnyCallItGoesOnToTheSameBytes) {
  const Sha256 whole = *merge()->tree_sha256;
  fs::remove_all(options_.out);
  int reused = 0;
  const int killed = testing::kill_at_every_call(
      [&] { static_cast<void>(merge()); },
      [&] {
        if (!fs::exists(options_.out)) {
          MergeOptions again = options_;
          again.resume = true;
          again.go_on = [&, first = true](std::uint64_t done) mutable {
            reused += std::exchange(first, false) && done > 0 ? 1 : 0;
            return true;
          };
          ASSERT_TRUE(run_merge(*prepare_merge(again), again));
        }
        const Result<artifact::Manifest> manifest = artifact::read_manifest(options_.out);
        ASSERT_TRUE(manifest) << manifest.error().text();
        EXPECT_EQ(manifest->tree_sha256, whole);
        EXPECT_TRUE(artifact::check_files(options_.out, *manifest, artifact::Depth::kBytes));
        fs::remove_all(options_.out);
      });
  EXPECT_GT(killed, 20);
  EXPECT_GT(reused, 0) << "whole files were never taken over";
}

TEST_F(MergeTest, LeftoversOfOtherInputsOrDamagedOnesAreNotTaken) {
  const auto end_early = [&](std::uint64_t done) { return done < 400; };
  options_.go_on = end_early;
  const Result<artifact::Manifest> ended = merge();
  ASSERT_FALSE(ended);
  EXPECT_EQ(ended.error().code, ErrorCode::kClosed);
  EXPECT_NE(ended.error().hint.find("--resume"), std::string::npos) << ended.error().text();
  const fs::path left = folder_ / ".out.draft";
  ASSERT_TRUE(fs::exists(left));
  options_.go_on = {};
  const fs::path first = left / prepare_merge(options_)->shards[0].name;
  ASSERT_TRUE(fs::exists(first));
  std::string damaged = *read_text_file(first);
  damaged.back() = static_cast<char>(damaged.back() ^ 1);
  ASSERT_TRUE(write_file_atomic(first, damaged));
  options_.resume = true;
  const Result<artifact::Manifest> merged = merge();
  ASSERT_TRUE(merged) << merged.error().text();
  EXPECT_TRUE(artifact::check_files(options_.out, *merged, artifact::Depth::kBytes));
  EXPECT_NE(*read_text_file(options_.out / first.filename()), damaged);
  EXPECT_FALSE(fs::exists(left));
}

TEST_F(MergeTest, WorkersDoNotChangeTheBytes) {
  constexpr std::uint64_t kRows = 20'000;  // Several pieces.
  model_[1] = random_tensor(model_[1].name, {kRows, kHidden});
  trained_[1] = random_tensor(trained_[1].name, {kRows, kRank});
  put_base();
  put_adapter();
  options_.dtype = DType::kBf16;
  options_.rounding = Rounding::kStochastic;
  const Sha256 one = *merge()->tree_sha256;
  fs::remove_all(options_.out);
  options_.workers = 3;
  EXPECT_EQ(merge()->tree_sha256, one);
}

TEST_F(MergeTest, AResumedMergeReportsTheRoundingOfAllFiles) {
  options_.dtype = DType::kBf16;
  options_.shard_bytes_max = 1;
  const Result<artifact::Manifest> whole = merge();
  ASSERT_TRUE(whole && whole->merge->update_kept);
  fs::remove_all(options_.out);
  // The norm comes last, after the adapted tensor.
  const std::uint64_t before_norm = prepare_merge(options_)->bytes - 2 * kHidden;
  options_.go_on = [&](std::uint64_t done) { return done < before_norm; };
  ASSERT_FALSE(merge());
  options_.go_on = [&](std::uint64_t done) { return done >= before_norm; };
  options_.resume = true;
  const Result<artifact::Manifest> resumed = merge();
  ASSERT_TRUE(resumed) << resumed.error().text();
  EXPECT_EQ(resumed->merge->update_kept, whole->merge->update_kept);
  EXPECT_EQ(resumed->merge->rounding_noise, whole->merge->rounding_noise);
}

// A file may not grow beyond a limit: the system answers as it does when a disk is full.
TEST_F(MergeTest, AFullDiskLeavesTheTargetAlone) {
  rlimit before{};
  ::getrlimit(RLIMIT_FSIZE, &before);
  const auto handler = std::signal(SIGXFSZ, SIG_IGN);
  const rlimit small{100, before.rlim_max};
  ::setrlimit(RLIMIT_FSIZE, &small);
  const Error error = refusal();
  ::setrlimit(RLIMIT_FSIZE, &before);
  std::signal(SIGXFSZ, handler);
  EXPECT_EQ(error.code, ErrorCode::kIo);
}

TEST_F(MergeTest, ATargetThatCannotBeIsRefusedFirst) {
  options_.out = base_;
  EXPECT_EQ(refusal().code, ErrorCode::kDelivery);
  options_.out = base_ / "config.json" / "out";
  EXPECT_EQ(refusal().code, ErrorCode::kDelivery);
}

TEST_F(MergeTest, ATargetThatMayNotBeWrittenIsRefused) {
  fs::permissions(folder_.path(), fs::perms::owner_read | fs::perms::owner_exec |
                                      fs::perms::others_read | fs::perms::others_exec);
  const pid_t child = ::fork();
  if (child == 0) {
    constexpr uid_t kNobody = 65534;
    const bool plain = ::getuid() != 0 || ::setuid(kNobody) == 0;  // root may write anywhere
    const Result<artifact::Manifest> merged = merge();
    ::_exit(plain && !merged && merged.error().code == ErrorCode::kPermission ? 0 : 1);
  }
  int status = 0;
  ::waitpid(child, &status, 0);
  fs::permissions(folder_.path(), fs::perms::owner_all);
  EXPECT_EQ(status, 0);
  EXPECT_EQ(names(), (std::set<std::string>{"adapter", "base"}));
}

// The base has a file with a hole, which takes no room; the merged one would.
TEST_F(MergeTest, AModelThatTheDiskCannotHoldIsRefused) {
  const std::uint64_t values = fs::space(folder_.path()).available / 2;
  const std::string head =
      strf(R"({{"huge": {{"dtype": "F32", "shape": [{}], "data_offsets": [0, {}]}}}})", values,
           4 * values);
  std::string file(8, '\0');
  file[0] = static_cast<char>(head.size());
  ASSERT_TRUE(write_file_atomic(base_ / "huge.safetensors", file + head));
  fs::resize_file(base_ / "huge.safetensors", file.size() + head.size() + 4 * values);
  weights::WeightMap map = {{"huge", "huge.safetensors"}};
  for (const Tensor& tensor : model_) {
    map.emplace(tensor.name, "model.safetensors");
  }
  ASSERT_TRUE(write_file_atomic(base_ / weights::kIndexName, weights::index_text(map, 0)));
  const Error error = refusal();
  EXPECT_EQ(error.code, ErrorCode::kDelivery) << error.text();
  EXPECT_NE(error.what.find("the disk has"), std::string::npos) << error.text();
}

TEST_F(MergeTest, ABaseInSeveralFilesIsWhatItsIndexSays) {
  put_tensors(base_ / "a.safetensors", {model_[0], model_[1]});
  put_tensors(base_ / "b.safetensors", {model_[2], model_[3]});
  put_tensors(base_ / "old.safetensors", model_);
  fs::remove(base_ / "model.safetensors");
  EXPECT_NE(refusal().what.find("3 weight files"), std::string::npos);
  weights::WeightMap map;
  for (std::size_t i = 0; i < model_.size(); ++i) {
    map.emplace(model_[i].name, i < 2 ? "a.safetensors" : "b.safetensors");
  }
  ASSERT_TRUE(write_file_atomic(base_ / weights::kIndexName, weights::index_text(map, 0)));
  const MergeJob job = *prepare_merge(options_);
  EXPECT_EQ(job.notes.at(0),
            "these weight files are not part of the base model and were ignored: old.safetensors");
  put_tensors(base_ / "b.safetensors", {model_[1], model_[2], model_[3]});
  EXPECT_NE(refusal().what.find("is in two weight files"), std::string::npos);
  fs::remove(base_ / "b.safetensors");
  EXPECT_EQ(refusal().what, "the weight file b.safetensors is missing");
}

TEST_F(MergeTest, TheResultIsSigned) {
  options_.key = *artifact::SigningKey::read(testing::make_key(base_ / "run.key"));
  ASSERT_TRUE(merge());
  EXPECT_EQ(*artifact::signer_of(options_.out), options_.key->public_key());
}

TEST_F(MergeTest, ValuesThatAreNotFiniteAreNamed) {
  find(model_, "down_proj").values[7] = std::numeric_limits<float>::quiet_NaN();
  put_base();
  Error error = refusal();
  EXPECT_NE(error.what.find("the base model has NaN or infinite values"), std::string::npos)
      << error.text();
  EXPECT_EQ(error.where, "tensor model.layers.0.mlp.down_proj.weight");
  find(model_, "down_proj").values[7] = 1e6F;
  put_base();
  options_.dtype = DType::kF16;
  error = refusal();
  EXPECT_EQ(error.what, "the merged values overflow F16");
  options_.dtype = std::nullopt;
  trained_[0].values[0] = std::numeric_limits<float>::infinity();
  put_adapter();
  EXPECT_EQ(refusal().what, "the adapter produces NaN or infinite values");
}

TEST_F(MergeTest, AnAdapterOfAnotherModelIsRefused) {
  trained_[0].name = "base_model.model.model.layers.7.mlp.up_proj.lora_A.weight";
  trained_[1].name = "base_model.model.model.layers.7.mlp.up_proj.lora_B.weight";
  put_adapter();
  EXPECT_NE(refusal().what.find("not in the base model: model.layers.7.mlp.up_proj.weight"),
            std::string::npos);
  trained_[0] = random_tensor("base_model.model.model.layers.0.mlp.up_proj.lora_A.weight", {2, 7});
  trained_[1].name = "base_model.model.model.layers.0.mlp.up_proj.lora_B.weight";
  put_adapter();
  EXPECT_EQ(refusal().what,
            "the base weight has shape 10 × 6, but the adapter was trained on 10 × 7");
}

TEST_F(MergeTest, ABaseOfOtherContentIsRefusedWithBothDigests) {
  artifact::Manifest manifest;
  manifest.kind = "adapter";
  manifest.base.tree_sha256 = sha256(as_bytes_view("another"));
  ASSERT_TRUE(
      write_file_atomic(adapter_ / artifact::kManifestName, artifact::manifest_to_json(manifest)));
  const Error error = refusal();
  EXPECT_EQ(error.code, ErrorCode::kDamaged);
  EXPECT_NE(error.what.find(hex(*manifest.base.tree_sha256)), std::string::npos);
  manifest.base.tree_sha256 = *artifact::base_digest(base_, {"model.safetensors"}, false);
  EXPECT_NE(error.what.find(hex(*manifest.base.tree_sha256)), std::string::npos);
  ASSERT_TRUE(
      write_file_atomic(adapter_ / artifact::kManifestName, artifact::manifest_to_json(manifest)));
  EXPECT_TRUE(merge());
}

TEST_F(MergeTest, AnAdapterThatWasChangedSinceItsManifestIsRefused) {
  artifact::Manifest manifest = *artifact::read_adapter_manifest(adapter_);
  ASSERT_TRUE(
      write_file_atomic(adapter_ / artifact::kManifestName, artifact::manifest_to_json(manifest)));
  ASSERT_TRUE(write_file_atomic(adapter_ / artifact::kAdapterConfig,
                                *read_text_file(adapter_ / artifact::kAdapterConfig) + " "));
  EXPECT_EQ(refusal().what, "adapter_config.json does not match the adapter's manifest");
}

TEST_F(MergeTest, AnAdapterThatDoesNothingIsRefused) {
  const std::vector<float> values = trained_[1].values;
  trained_[1].values.assign(values.size(), 0.0F);
  put_adapter();
  EXPECT_EQ(refusal().what, "the adapter changes nothing: every B·A is zero");
  trained_[1].values.assign(values.size(), 1e-12F);
  put_adapter();
  EXPECT_EQ(refusal().what, "the adapter's changes are too small to alter any weight in fp32");
}

struct Kind {
  const char* config;
  const char* says;
};
constexpr Kind kKinds[] = {
    {R"({"peft_type": "IA3"})", "of type \"IA3\""},
    {R"({"peft_type": "LORA", "init_lora_weights": "pissa_niter_4"})", "pissa_niter_4"},
    {R"({"peft_type": "LORA", "init_lora_weights": "olora"})", "initialization changed the base"},
    {R"({"peft_type": "LORA", "target_parameters": ["experts.w"]})", "the parameter experts.w"},
    {R"({"peft_type": "LORA", "layer_replication": [[0, 2]]})", "layer_replication"},
    {R"({"peft_type": "LORA", "alpha_pattern": {"(": 1}})", "configuration is invalid"},
    {"[]", "configuration is invalid"},
};

TEST_F(MergeTest, KindsOfAdaptersThatCannotBeMergedAreNamed) {
  for (const Kind& kind : kKinds) {
    ASSERT_TRUE(write_file_atomic(adapter_ / kAdapterConfig, kind.config));
    const Error error = refusal();
    EXPECT_EQ(error.code, ErrorCode::kModel);
    EXPECT_NE(error.what.find(kind.says), std::string::npos) << error.text();
  }
}

TEST_F(MergeTest, TwoAdaptersOnAModuleAreRefused) {
  const std::string module = "base_model.model.model.layers.0.mlp.up_proj.";
  trained_.push_back(random_tensor(module + "lora_magnitude_vector.one.weight", {kWide}));
  trained_.push_back(random_tensor(module + "lora_magnitude_vector.two.weight", {kWide}));
  put_adapter();
  EXPECT_NE(refusal().what.find("more than one DoRA"), std::string::npos);
  trained_.resize(2);
  trained_.push_back(random_tensor(module + "lora_A.two.weight", {kRank, kHidden}));
  put_adapter();
  EXPECT_NE(refusal().what.find("more than one adapter"), std::string::npos);
  trained_.resize(1);
  put_adapter();
  EXPECT_NE(refusal().what.find("LoRA matrix B is missing"), std::string::npos);
}

TEST_F(MergeTest, DoraOnExpertsAndPlainLoraOnAStackAreRefused) {
  const std::string module = "model.layers.0.mlp.experts.0.up_proj";
  model_.push_back(random_tensor(module + ".weight", {kWide, kHidden}));
  put_base();
  trained_ = {random_tensor(module + ".lora_A.weight", {kRank, kHidden}),
              random_tensor(module + ".lora_B.weight", {kWide, kRank})};
  put_adapter();
  EXPECT_TRUE(merge()) << "LoRA on an expert of its own";
  fs::remove_all(options_.out);
  trained_.push_back(random_tensor(module + ".lora_magnitude_vector", {kWide}));
  put_adapter();
  EXPECT_EQ(refusal().what, "DoRA on experts cannot be merged");
  model_.back().shape = {2, kWide / 2, kHidden};
  put_base();
  EXPECT_EQ(refusal().what, "only linear layers, embeddings and fused experts can be merged");
}

TEST_F(MergeTest, TheRuleForTiedTensorsDecides) {
  trained_ = {random_tensor("base_model.model.lm_head.lora_A.weight", {kRank, kHidden}),
              random_tensor("base_model.model.lm_head.lora_B.weight", {12, kRank})};
  put_adapter();
  options_.tied = TiedRule::kRefuse;
  EXPECT_EQ(refusal().code, ErrorCode::kConflict);
  options_.tied = TiedRule::kBoth;
  EXPECT_EQ(refusal().what, "--tied both: only the head was trained");
  options_.tied = TiedRule::kUntie;
  ASSERT_TRUE(merge());
  EXPECT_EQ(merged_tensor("model.embed_tokens.weight"), find(model_, "embed").values);
  const std::vector<float> head = merged_tensor("lm_head.weight");
  EXPECT_NE(head, find(model_, "embed").values);
  EXPECT_NE(read_text_file(options_.out / "config.json")->find("\"tie_word_embeddings\": false"),
            std::string::npos);
  fs::remove_all(options_.out);
  // What was trained as one stays one.
  ASSERT_TRUE(write_file_atomic(
      adapter_ / kAdapterConfig,
      R"({"peft_type": "LORA", "r": 2, "lora_alpha": 3, "ensure_weight_tying": true})"));
  const Result<artifact::Manifest> merged = merge();
  ASSERT_TRUE(merged) << merged.error().text();
  EXPECT_EQ(merged->merge->tied, "shared");
  EXPECT_EQ(merged_tensor("model.embed_tokens.weight"), head);
  EXPECT_EQ(weights::ModelFolder::open(options_.out)->find("lm_head.weight"), nullptr);
}

TEST_F(MergeTest, QuantisedBasesAreRefused) {
  const std::vector<std::uint8_t> codes(64);
  const weights::TensorOut packed{"model.layers.0.mlp.up_proj.weight", DType::kU8, {64, 1}, codes};
  ASSERT_TRUE(weights::write_safetensors(base_ / "model.safetensors", std::vector{packed}, {}));
  EXPECT_NE(refusal().what.find("is quantized"), std::string::npos);
}

}  // namespace
}  // namespace yeto::adapter
