// SPDX-License-Identifier: Apache-2.0
// Goal: a manifest says what is there, loses nothing that it does not know, and nothing damaged or
// unfinished is ever found under an artifact's name. Method: folders written by hand, every key
// through both directions, and a process killed at each of its calls.
#include <gtest/gtest.h>
#include <sys/stat.h>

#include <algorithm>
#include <cmath>
#include <limits>

#include "yeto/artifact/best.h"
#include "yeto/artifact/draft.h"
#include "yeto/artifact/key_testing.h"
#include "yeto/artifact/scores.h"
#include "yeto/artifact/send.h"
#include "yeto/base/files.h"
#include "yeto/base/format.h"
#include "yeto/base/kill_testing.h"
#include "yeto/base/rng.h"
#include "yeto/config/flags.h"
#include "yeto/weights/safetensors.h"

namespace yeto::artifact {
namespace {

namespace fs = std::filesystem;
using testing::make_key;

class Folders : public ::testing::Test {
 protected:
  void SetUp() override {
    dir_ = fs::temp_directory_path() / strf("yeto-artifact-{:016x}", random_u64());
    fs::create_directories(dir_);
  }
  void TearDown() override { fs::remove_all(dir_); }
  static void put(const fs::path& path, std::string_view text) {
    fs::create_directories(path.parent_path());
    ASSERT_TRUE(write_file_atomic(path, text));
  }
  // One LoRA layer.
  static void put_adapter(const fs::path& folder, float b = 0.5F) {
    const std::vector<float> first = {1, 2, 3, 4};
    const std::vector<float> second = {0, b, 0, 0};
    const std::vector<weights::TensorOut> tensors = {
        {"m.q.lora_A.weight", DType::kF32, {2, 2}, as_bytes_view(std::span(first))},
        {"m.q.lora_B.weight", DType::kF32, {2, 2}, as_bytes_view(std::span(second))}};
    ASSERT_TRUE(weights::write_safetensors(folder / "adapter_model.safetensors", tensors, {}));
    put(folder / "adapter_config.json", "{}");
  }
  // Nothing but whole artifacts has a name that does not begin with a dot.
  void expect_whole() const {
    for (const fs::directory_entry& entry : fs::directory_iterator(dir_)) {
      if (!entry.path().filename().string().starts_with('.')) {
        const Result<Manifest> manifest = read_manifest(entry.path());
        ASSERT_TRUE(manifest) << manifest.error().text();
        EXPECT_TRUE(check_files(entry.path(), *manifest, Depth::kBytes));
      }
    }
  }
  fs::path dir_;
};
class DraftTest : public Folders {};
class WeightsCheckTest : public Folders {};
class SignatureTest : public Folders {};
class ManifestTest : public Folders {};

Manifest a_manifest() {
  Manifest manifest;
  manifest.kind = "adapter";
  manifest.run.id = "01ABC";
  manifest.run.global_step = 640;
  manifest.base.id = "org/name";
  manifest.base.tree_sha256 = sha256({});
  manifest.adapter.emplace();
  manifest.adapter->alpha = 32;
  manifest.adapter->targets = {"q_proj"};
  manifest.data.emplace_back();
  manifest.data[0].weight = 0.5;
  manifest.recipe["seed"].text = "7";
  return manifest;
}

TEST_F(ManifestTest, EveryKeyComesBack) {
  Manifest manifest = a_manifest();
  manifest.parent = ParentPart{"branch", sha256({}), "adapter", {}, "01ABB", {}, {}};
  manifest.parent->differences = {{"seed", {"6"}, {"7"}}, {"inner-lr", {"null"}, {"\"auto\""}}};
  manifest.ancestors = {*manifest.parent};
  manifest.checkpoint.emplace();
  manifest.checkpoint->versions = {3, 4};
  manifest.checkpoint->seats = {{R"({"seat":0,"tokens":9})"}};
  manifest.merge.emplace();
  manifest.merge->trained_on = "nf4";
  manifest.files["sub/x"] = {3, sha256({})};
  const std::string text = manifest_to_json(manifest);
  const Result<Manifest> back = manifest_from_json(text, "test");
  ASSERT_TRUE(back) << back.error().text();
  EXPECT_EQ(manifest_to_json(*back), text);
  EXPECT_EQ(back->parent->differences[1].after.text, "\"auto\"");
  EXPECT_EQ(back->files, manifest.files);
}

TEST_F(ManifestTest, UnknownValuesAreNullAndUnknownKeysAreKept) {
  const Result<Manifest> manifest = manifest_from_json(
      R"({"schema": "yeto.manifest/1.4", "kind": "adapter", "mood": {"a": [1, null]},
          "run": {"id": "x", "planet": "earth"}, "data": [{"shade": 1.5}]})",
      "test");
  ASSERT_TRUE(manifest) << manifest.error().text();
  EXPECT_FALSE(manifest->run.tokens);
  const std::string text = manifest_to_json(*manifest);
  for (const char* part : {"\"mood\": {", "\"planet\": \"earth\"", "\"shade\": 1.5",
                           "\"tokens\": null", "\"parent\": null", "\"cache_sha256\": null"}) {
    EXPECT_NE(text.find(part), text.npos) << part << "\n" << text;
  }
  EXPECT_EQ(text.find("checkpoint"), text.npos) << "only where there is one";
}

TEST_F(ManifestTest, AHigherMajorIsRefused) {
  const auto refused = manifest_from_json(R"({"schema": "yeto.manifest/2"})", "test");
  ASSERT_FALSE(refused);
  EXPECT_EQ(refused.error().code, ErrorCode::kNotInBuild);
  EXPECT_NE(refused.error().hint.find("yeto.manifest/1"), std::string::npos);
}

TEST_F(ManifestTest, WhatIsNoManifestIsRefusedByKey) {
  const std::string deep(100000, '[');
  const std::pair<std::string, std::string> cases[] = {
      {"{", "not valid JSON"},
      {"[]", "has no schema field"},
      {R"({"schema": "yeto.snapshot/1"})", "yeto.snapshot/1"},
      {R"({"schema": "yeto.manifest/1", "run": 3})", "the key run"},
      {R"({"schema": "yeto.manifest/1", "run": {"tokens": -1}})", "run.tokens"},
      {R"({"schema": "yeto.manifest/1", "base": {"tree_sha256": "ab"}})", "base.tree_sha256"},
      {R"({"schema": "yeto.manifest/1", "parent": {"differences": [["a"]]}})", "differences"},
      {R"({"schema": "yeto.manifest/1", "files": {"../x": {"bytes": 1, "sha256": ""}}})",
       "not a valid path inside"},
      {R"({"schema": "yeto.manifest/1", "files": {"/etc/x": {"bytes": 1, "sha256": ""}}})",
       "not a valid path inside"},
      {R"({"schema": "yeto.manifest/1", "x": )" + deep, "nested"},
  };
  for (const auto& [text, wanted] : cases) {
    const auto refused = manifest_from_json(text, "test");
    ASSERT_FALSE(refused) << text.substr(0, 80);
    EXPECT_EQ(refused.error().code, ErrorCode::kDamaged);
    EXPECT_NE(refused.error().what.find(wanted), std::string::npos) << refused.error().what;
  }
}

TEST_F(ManifestTest, TheTreeDigestIsThatOfSortedLines) {
  const Files files = {{"b", {1, sha256(as_bytes_view("x"))}}, {"a/z", {0, sha256({})}}};
  const std::string lines =
      strf("{} 0 a/z\n{} 1 b\n", hex(sha256({})), hex(sha256(as_bytes_view("x"))));
  EXPECT_EQ(tree_digest(files), sha256(as_bytes_view(lines)));
}

TEST_F(ManifestTest, LinksAndOddNamesAreNoPartOfAnArtifact) {
  put(dir_ / "a" / "x", "1");
  fs::create_symlink("/etc/hostname", dir_ / "a" / "y");
  EXPECT_EQ(list_files(dir_ / "a").error().code, ErrorCode::kDamaged);
  put(dir_ / "b" / "x\ny", "1");
  EXPECT_EQ(list_files(dir_ / "b").error().code, ErrorCode::kDamaged);
  ASSERT_EQ(::mkfifo((dir_ / "pipe").c_str(), 0600), 0);
  EXPECT_EQ(digest_files(dir_, {"pipe"}).error().code, ErrorCode::kDamaged);
}

TEST_F(ManifestTest, AChildKnowsItsLineAndNothingOfItsOwnBytes) {
  Manifest first = a_manifest();
  first.tree_sha256 = sha256(as_bytes_view("1"));
  Manifest second = child_of(first, "branch");
  EXPECT_EQ(second.parent->tree_sha256, first.tree_sha256);
  EXPECT_EQ(second.base.id, "org/name");
  EXPECT_FALSE(second.tree_sha256 || second.adapter || second.score.eval_loss);
  second.kind = "adapter";
  const Manifest third = child_of(second, "merge");
  EXPECT_EQ(third.parent->mode, "merge");
  ASSERT_EQ(third.ancestors.size(), 1U);
  EXPECT_EQ(third.ancestors[0].tree_sha256, first.tree_sha256);
}

TEST_F(DraftTest, ADiskWithoutRoomIsRefused) {
  constexpr std::uint64_t kBytes = std::uint64_t{1} << 43;
  const Status full = check_room(dir_ / "new" / "out", 1024 * kBytes);
  ASSERT_FALSE(full);
  EXPECT_EQ(full.error().code, ErrorCode::kDelivery);
  EXPECT_TRUE(check_room(dir_ / "out", 1));
  // What an interrupted draft has left is used again or removed. A file with a hole takes nothing.
  put(dir_ / ".out.draft" / "left", "");
  fs::resize_file(dir_ / ".out.draft" / "left", kBytes);
  EXPECT_TRUE(check_room(dir_ / "out", kBytes));
}

TEST_F(DraftTest, AnArtifactSaysWhatItHolds) {
  Result<Draft> draft = Draft::begin(dir_ / "deep" / "out" / "");
  ASSERT_TRUE(draft) << draft.error().text();
  put_adapter(draft->folder());
  put(draft->folder() / "templates" / "tool.jinja", "{{ x }}");
  EXPECT_FALSE(fs::exists(dir_ / "deep" / "out"));
  const Result<Manifest> manifest = draft->publish(a_manifest());
  ASSERT_TRUE(manifest) << manifest.error().text();
  const Result<Manifest> read = read_manifest(dir_ / "deep" / "out");
  ASSERT_TRUE(read) << read.error().text();
  EXPECT_EQ(read->files.size(), 3U);
  EXPECT_EQ(read->tree_sha256, manifest->tree_sha256);
  EXPECT_EQ(read->tree_sha256, tree_digest(read->files));
  EXPECT_TRUE(read->created_utc && read->code.yeto);
  EXPECT_TRUE(check_files(dir_ / "deep" / "out", *read, Depth::kBytes));
  EXPECT_EQ(std::distance(fs::directory_iterator(dir_ / "deep"), {}), 1) << "no draft is left";
}

TEST_F(DraftTest, AChangedByteIsNamedWithBothDigests) {
  Result<Draft> draft = Draft::begin(dir_ / "out");
  put_adapter(draft->folder());
  const Result<Manifest> manifest = draft->publish(a_manifest());
  ASSERT_TRUE(manifest);
  put(dir_ / "out" / "adapter_config.json", "[]");
  EXPECT_TRUE(check_files(dir_ / "out", *manifest, Depth::kSizes));
  const Status found = check_files(dir_ / "out", *manifest, Depth::kBytes);
  ASSERT_FALSE(found);
  EXPECT_EQ(found.error().code, ErrorCode::kDamaged);
  for (const std::string& part :
       {std::string("adapter_config.json"), hex(sha256(as_bytes_view("[]"))),
        hex(manifest->files.at("adapter_config.json").sha256)}) {
    EXPECT_NE(found.error().what.find(part), std::string::npos) << found.error().what;
  }
}

TEST_F(DraftTest, KilledAtAnyCallItLeavesNothingOrAnArtifact) {
  const int killed = testing::kill_at_every_call(
      [&] {
        Result<Draft> draft = Draft::begin(dir_ / "out", {.replace = true});
        put_adapter(draft->folder());
        if (!draft->publish(a_manifest())) {
          ::_exit(1);
        }
      },
      [&] { expect_whole(); });
  EXPECT_GT(killed, 15);
  EXPECT_TRUE(fs::exists(dir_ / "out"));
  EXPECT_EQ(std::distance(fs::directory_iterator(dir_), {}), 1) << "the last one cleans up";
}

TEST_F(DraftTest, WhatIsNotPublishedGoes) {
  {
    Result<Draft> draft = Draft::begin(dir_ / "out");
    put_adapter(draft->folder());
  }
  EXPECT_TRUE(fs::is_empty(dir_));
  {
    Result<Draft> draft = Draft::begin(dir_ / "out");
    put(draft->folder() / "shard", "1");
    draft->keep();
  }
  Result<Draft> draft = Draft::begin(dir_ / "out", {.go_on = true});
  EXPECT_TRUE(fs::exists(draft->folder() / "shard"));
}

TEST_F(DraftTest, OneAtATime) {
  Result<Draft> first = Draft::begin(dir_ / "out");
  const Result<Draft> second = Draft::begin(dir_ / "out");
  ASSERT_FALSE(second);
  EXPECT_EQ(second.error().code, ErrorCode::kConflict);
  put_adapter(first->folder());
  EXPECT_TRUE(first->publish(a_manifest()));
}

TEST_F(DraftTest, WhatIsInUseIsKept) {
  put(dir_ / "out" / "mine.txt", "keep");
  EXPECT_EQ(Draft::begin(dir_ / "out").error().code, ErrorCode::kDelivery);
  EXPECT_EQ(read_text_file(dir_ / "out" / "mine.txt").value_or(""), "keep");
  fs::create_directories(dir_ / "empty");
  Result<Draft> draft = Draft::begin(dir_ / "empty");
  put_adapter(draft->folder());
  EXPECT_TRUE(draft->publish(a_manifest()));
}

TEST_F(DraftTest, TargetsAreCheckedBeforehand) {
  fs::create_directories(dir_ / "empty");
  put(dir_ / "file", "x");
  EXPECT_TRUE(check_target(dir_ / "new" / "deep"));
  EXPECT_TRUE(check_target(dir_ / "empty"));
  EXPECT_FALSE(check_target(dir_ / "file"));
  EXPECT_FALSE(check_target(dir_ / "file" / "below"));
  EXPECT_FALSE(check_target(dir_));
  EXPECT_FALSE(fs::exists(dir_ / "new"));
}

TEST(Send, APlaceOnTheHubHasAnOwnerAndAName) {
  for (const char* place : {"hf://name", "hub:name", "hf://org/name/more"}) {
    EXPECT_EQ(check_remote(place).error().code, ErrorCode::kConfig) << place;
  }
}

TEST_F(DraftTest, DigestsOfTheCallerAreTakenWhereTheSizeFits) {
  Result<Draft> draft = Draft::begin(dir_ / "out");
  put_adapter(draft->folder());
  put(draft->folder() / "shard.safetensors", "not read");
  const Sha256 told = sha256(as_bytes_view("anything"));
  const auto manifest =
      draft->publish(a_manifest(), {.digested = {{"shard.safetensors", {8, told}}}});
  ASSERT_TRUE(manifest) << manifest.error().text();
  EXPECT_EQ(manifest->files.at("shard.safetensors").sha256, told);
}

TEST_F(WeightsCheckTest, AnAdapterThatDoesNothingIsRefusedAfterTraining) {
  put_adapter(dir_, -0.0F);
  const std::vector<std::string> names = {"adapter_model.safetensors"};
  EXPECT_TRUE(check_weights(dir_, names, {}));
  const Status found = check_weights(dir_, names, {.tensors = {}, .trained = true});
  ASSERT_FALSE(found);
  EXPECT_NE(found.error().what.find("every LoRA B matrix is zero"), std::string::npos);
}

TEST_F(WeightsCheckTest, NamesShapesAndValuesAreTheWantedOnes) {
  put_adapter(dir_);
  const std::vector<std::string> names = {"adapter_model.safetensors", "adapter_config.json"};
  std::map<std::string, WantedTensor> wanted = {{"m.q.lora_A.weight", {{2, 2}}},
                                                {"m.q.lora_B.weight", {{2, 2}}}};
  const auto problem = [&] {
    const Status found = check_weights(dir_, names, {wanted, true});
    return found ? std::string() : found.error().what;
  };
  EXPECT_EQ(problem(), "");
  const std::vector<float> first = {1, 2, 3, 4};
  const std::vector<float> other = {1, 2, 3, 5};
  wanted["m.q.lora_A.weight"].bytes = as_bytes_view(std::span(first));
  EXPECT_EQ(problem(), "");
  wanted["m.q.lora_A.weight"].bytes = as_bytes_view(std::span(other));
  EXPECT_NE(problem().find("differ from the trained values"), std::string::npos);
  wanted["m.q.lora_A.weight"] = {{4, 1}};
  EXPECT_NE(problem().find("with the unexpected shape (2, 2)"), std::string::npos);
  wanted["m.q.lora_A.weight"] = {{2, 2}};
  wanted["m.k.lora_B.weight"] = {{2, 2}};
  EXPECT_NE(problem().find("1 of 3 tensors"), std::string::npos);
  wanted.erase("m.k.lora_B.weight");
  wanted.erase("m.q.lora_A.weight");
  EXPECT_NE(problem().find("unexpected tensor"), std::string::npos);
}

template <class Word>
void expect_refused(const fs::path& dir, DType dtype, Word word) {
  std::vector<Word> values(9000, Word{0});
  const std::vector<weights::TensorOut> tensors = {
      {"x", dtype, {values.size()}, as_bytes_view(std::span<const Word>(values))}};
  ASSERT_TRUE(weights::write_safetensors(dir / "x.safetensors", tensors, {}));
  EXPECT_TRUE(check_weights(dir, {"x.safetensors"}, {}));
  values[8999] = word;
  ASSERT_TRUE(weights::write_safetensors(dir / "x.safetensors", tensors, {}));
  const Status found = check_weights(dir, {"x.safetensors"}, {});
  ASSERT_FALSE(found) << dtype_name(dtype);
  EXPECT_NE(found.error().what.find("NaN or infinite"), std::string::npos);
}

TEST_F(WeightsCheckTest, ValuesThatAreNotFiniteAreFoundInEveryType) {
  expect_refused(dir_, DType::kF32, std::numeric_limits<float>::infinity());
  expect_refused(dir_, DType::kF64, std::nan(""));
  expect_refused<std::uint16_t>(dir_, DType::kBf16, 0xff80);
  expect_refused<std::uint16_t>(dir_, DType::kF16, 0x7c01);
}

TEST_F(WeightsCheckTest, AnEmptyTensorIsRefused) {
  const std::vector<weights::TensorOut> tensors = {{"x", DType::kF32, {0, 4}, {}}};
  ASSERT_TRUE(weights::write_safetensors(dir_ / "x.safetensors", tensors, {}));
  EXPECT_NE(check_weights(dir_, {"x.safetensors"}, {})
                .error()
                .what.find("x was saved with the unexpected shape"),
            std::string::npos);
}

TEST_F(SignatureTest, ASignatureHoldsForTheseBytesOnly) {
  const Result<SigningKey> key = SigningKey::read(make_key(dir_ / "run.key"));
  ASSERT_TRUE(key) << key.error().text();
  Result<Draft> draft = Draft::begin(dir_ / "out");
  put_adapter(draft->folder());
  const auto manifest = draft->publish(a_manifest(), {.digested = {}, .rules = {}, .key = &*key});
  ASSERT_TRUE(manifest);
  const auto signer = signer_of(dir_ / "out");
  ASSERT_TRUE(signer) << signer.error().text();
  EXPECT_EQ(*signer, key->public_key());
  EXPECT_EQ(*read_public_key(dir_ / "run.key"), key->public_key());
  EXPECT_EQ(*read_public_key(hex(key->public_key())), key->public_key());
  EXPECT_TRUE(check_files(dir_ / "out", *manifest, Depth::kBytes)) << "it is no file of the tree";
  std::string text = *read_text_file(dir_ / "out" / kManifestName);
  text.replace(text.find("org/name"), 3, "gro");
  put(dir_ / "out" / kManifestName, text);
  EXPECT_EQ(signer_of(dir_ / "out").error().code, ErrorCode::kDamaged);
  put(dir_ / "out" / kSignatureName, "ed25519 12\n34\n");
  EXPECT_EQ(signer_of(dir_ / "out").error().code, ErrorCode::kDamaged);
  fs::remove(dir_ / "out" / kSignatureName);
  EXPECT_FALSE(signer_of(dir_ / "out")->has_value());
}

TEST_F(SignatureTest, OnlyWhatIsWholeIsSigned) {
  const SigningKey first = *SigningKey::read(make_key(dir_ / "first.key"));
  const SigningKey second = *SigningKey::read(make_key(dir_ / "second.key"));
  const fs::path out = dir_ / "out";
  EXPECT_EQ(sign_artifact(dir_, first).error().code, ErrorCode::kNotFound);
  Result<Draft> draft = Draft::begin(out);
  put_adapter(draft->folder());
  ASSERT_TRUE(draft->publish(a_manifest()));
  ASSERT_TRUE(sign_artifact(out, first));
  EXPECT_EQ(*signer_of(out), first.public_key());
  ASSERT_TRUE(sign_artifact(out, second));
  EXPECT_EQ(*signer_of(out), second.public_key());
  put(out / "adapter_config.json", "[]");  // of the same size
  EXPECT_EQ(sign_artifact(out, first).error().code, ErrorCode::kDamaged);
  EXPECT_EQ(*signer_of(out), second.public_key());
}

TEST_F(SignatureTest, OnlyAnOwnEd25519KeySigns) {
  EXPECT_EQ(SigningKey::read(make_key(dir_ / "x.key", testing::kX25519)).error().code,
            ErrorCode::kConfig);
  const fs::path open = make_key(dir_ / "open.key");
  ::chmod(open.c_str(), 0644);
  EXPECT_EQ(SigningKey::read(open).error().code, ErrorCode::kPermission);
  EXPECT_EQ(SigningKey::read(dir_ / "none").error().code, ErrorCode::kNotFound);
}

TEST_F(Folders, SealingDropsTheInheritedPathsOfKeys) {
  put_adapter(dir_);
  Manifest parent;
  parent.recipe["seed"].text = "7";
  for (const config::FlagSpec& flag : config::flag_table()) {
    if (flag.role == config::Role::kSecret) {
      parent.recipe[flag.field()].text = R"("keys/private.pem")";
    }
  }
  ASSERT_TRUE(parent.recipe.contains("tls_key"));
  Manifest child = child_of(parent, "merge");
  child.kind = "adapter";
  ASSERT_TRUE(seal(dir_, child));
  EXPECT_EQ(read_manifest_text(dir_)->find("private.pem"), std::string::npos);
  EXPECT_EQ(read_manifest(dir_)->recipe.at("seed").text, "7");
}

// Half of the episodes of the source "a" have got the limit reward.
BestVersion policy_of(int round, double reward, double limit_reward) {
  return parse_rl_score(strf(R"({{"rounds": {}, "heldout_reward": {}, "limit_scale": {{"sources":
                                {{"a": {{"lowest": {}, "share": 0.5, "earned": 0}}}}}}}})",
                             round, reward, limit_reward))
      .value_or(BestVersion{});
}

TEST(BestPolicy, ALaterRoundWinsOnlyIfItIsBetterUnderItsOwnLimitReward) {
  const BestVersion earlier = policy_of(20, 0.5, 0);
  for (const auto& [later, wins] : {std::pair(policy_of(40, 0.1, 0), false),
                                    {policy_of(40, 0.6, 0), true},
                                    {policy_of(40, 0.1, -1), true},
                                    {policy_of(40, 0, -1), true},
                                    {policy_of(40, -0.1, -1), false}}) {
    EXPECT_EQ(later.beats(earlier), wins) << later.score;
    EXPECT_EQ(earlier.beats(later), !wins) << later.score;
  }
}

BestVersion version_of(double loss, std::optional<double> exact_match) {
  Manifest manifest;
  manifest.score.eval_loss = loss;
  HeldoutScores heldout{.metric = "exact_match"};
  if (exact_match) {
    heldout.scores["exact_match"] = {{"rows"}, {{*exact_match, 1}}};
  }
  set_heldout_scores(manifest, heldout);
  return parse_scored(manifest_to_json(manifest)).value_or(BestVersion{});
}

TEST(BestVersion, TheSelectedMetricDecidesAndATieGoesToTheLowerLoss) {
  const BestVersion best = version_of(2, 0.5);
  EXPECT_EQ(best.score, 0.5);
  for (const auto& [other, wins] : {std::pair(version_of(3, 0.75), true),
                                    {version_of(1, 0.25), false},
                                    {version_of(1, 0.5), true},
                                    {version_of(1, std::nullopt), false}}) {
    EXPECT_EQ(other.beats(best), wins) << other.score;
    EXPECT_EQ(best.beats(other), !wins) << other.score;
  }
}

}  // namespace
}  // namespace yeto::artifact
