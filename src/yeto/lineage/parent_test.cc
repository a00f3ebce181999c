// SPDX-License-Identifier: Apache-2.0
// Goal: only what is proven is begun from, and every difference that counts is found.
// Method: adapters and snapshots made by hand; remote ones come by the end-to-end tests.
#include "yeto/lineage/parent.h"

#include <gtest/gtest.h>

#include "yeto/artifact/draft.h"
#include "yeto/base/files.h"
#include "yeto/base/folder_testing.h"
#include "yeto/base/json_impl.h"
#include "yeto/lineage/expert_rank.h"
#include "yeto/weights/safetensors.h"

namespace yeto::lineage {
namespace {

namespace fs = std::filesystem;

constexpr const char* kPeft = R"({"peft_type": "LORA", "r": 8, "lora_alpha": 16, "use_rslora": true,
  "target_modules": ["v_proj", "q_proj"], "modules_to_save": null})";

class ParentTest : public ::testing::Test {
 protected:
  void put(const fs::path& path, std::string_view text) const {
    fs::create_directories(path.parent_path());
    ASSERT_TRUE(write_file_atomic(path, text));
  }
  // As PEFT saves it; yeto's own have a manifest too.
  fs::path put_adapter(const fs::path& folder) const {
    put(folder / "adapter_config.json", kPeft);
    const std::vector<float> values{1.0F};
    const std::vector<weights::TensorOut> tensors{
        {"w.lora_B.weight", DType::kF32, {1}, as_bytes_view(std::span(values))}};
    EXPECT_TRUE(weights::write_safetensors(folder / "adapter_model.safetensors", tensors, {}));
    return folder;
  }
  fs::path make_artifact(const std::string& name) const {
    auto draft = artifact::Draft::begin(folder_ / name);
    put_adapter(draft->folder());
    artifact::Manifest manifest;
    manifest.kind = "adapter";
    manifest.base.tree_sha256 = Sha256{7};
    manifest.recipe["lora_r"].text = "8";
    manifest.recipe["untie"].text = "true";
    EXPECT_TRUE(draft->publish(manifest));
    return folder_ / name;
  }
  Result<Parent> open(const std::string& place, const ParentTrust& trust = {}) const {
    return open_parent(place, trust, folder_ / "scratch");
  }
  const testing::TemporaryFolder folder_;
};

TEST_F(ParentTest, AnAdapterTellsItsRecipeAndItsForm) {
  const Result<Parent> parent = open(make_artifact("own").string());
  ASSERT_TRUE(parent) << parent.error().text();
  EXPECT_FALSE(parent->snapshot);
  EXPECT_EQ(parent->recipe.fields.at("lora_r").text, "8");
  EXPECT_TRUE(parent->recipe.fields.contains("base"));
  const std::map<std::string, std::string> form = {
      {"lora-r", "8"},    {"lora-alpha", "16"}, {"lora-targets", "q_proj,v_proj"},
      {"rslora", "true"}, {"dora", "false"},    {"untie", "true"}};
  EXPECT_EQ(parent->form, form);
}

TEST_F(ParentTest, AnAdapterOfOthersIsDescribedByItsFiles) {
  put(folder_ / "theirs" / "README.md", "PEFT writes one");
  const Result<Parent> parent = open(put_adapter(folder_ / "theirs").string());
  ASSERT_TRUE(parent) << parent.error().text();
  EXPECT_EQ(parent->manifest.tree_sha256, read_parent_manifest(folder_ / "theirs")->tree_sha256);
  EXPECT_EQ(parent->manifest.files.size(), 2u);
  EXPECT_TRUE(parent->manifest.tree_sha256.has_value());
  EXPECT_FALSE(parent->manifest.base.tree_sha256.has_value());
}

TEST_F(ParentTest, ASnapshotIsToldByItsManifest) {
  const fs::path folder = folder_ / "step-000000005";
  put(folder / "state.json", "{}");
  const std::string digest = hex(sha256(as_bytes_view(std::string_view("{}"))));
  const auto manifest = [&](const char* kind) {
    put(folder / "MANIFEST.json",
        strf(R"({{"schema": "yeto.snapshot/1", "kind": "{}", "recipe": {{"seed": 3}}, )"
             R"("files": {{"state.json": {{"bytes": 2, "sha256": "{}"}}}}}})",
             kind, digest));
  };
  manifest("full");
  const Result<Parent> parent = open(folder.string());
  ASSERT_TRUE(parent) << parent.error().text();
  EXPECT_TRUE(parent->snapshot);
  EXPECT_FALSE(parent->recipe.whole);
  EXPECT_EQ(parent->manifest.tree_sha256, read_parent_manifest(folder)->tree_sha256);
  EXPECT_EQ(open(folder.string(), {{}, artifact::PublicKey{}}).error().what,
            "a snapshot has no signature");
  manifest("weights-only");
  EXPECT_FALSE(open(folder.string())->snapshot);
  put(folder / "state.json", "[]");
  EXPECT_EQ(open(folder.string()).error().code, ErrorCode::kDamaged);
  put(folder / "MANIFEST.json", "{}");
  EXPECT_EQ(open(folder.string()).error().code, ErrorCode::kDamaged);
}

TEST_F(ParentTest, TheDigestMustBeTheOneThatWasGiven) {
  const fs::path folder = make_artifact("own");
  const Sha256 right = *artifact::read_manifest(folder)->tree_sha256;
  EXPECT_TRUE(open(folder.string(), {right, {}}));
  EXPECT_EQ(open(folder.string(), {Sha256{}, {}}).error().code, ErrorCode::kDamaged);
  EXPECT_EQ(open(folder.string(), {{}, artifact::PublicKey{}}).error().code, ErrorCode::kDamaged)
      << "nobody has signed it";
  put(folder / "adapter_config.json", "{}");
  EXPECT_EQ(open(folder.string(), {right, {}}).error().code, ErrorCode::kDamaged);
}

TEST_F(ParentTest, WhatComesFromElsewhereIsPinnedAndProven) {
  const std::string commit(40, 'a');
  EXPECT_EQ(open("s3://bucket/adapter").error().code, ErrorCode::kPermission);
  EXPECT_EQ(open("hf://org/name@" + commit).error().code, ErrorCode::kPermission);
  for (const char* place : {"hf://org/name", "hf://org/name@main", "hub:name@"}) {
    EXPECT_EQ(open(place, {Sha256{}, {}}).error().code, ErrorCode::kConfig) << place;
  }
}

TEST_F(ParentTest, WhatCannotBeTrainedOnIsRefusedByName) {
  const fs::path folder = put_adapter(folder_ / "theirs");
  const auto why = [&] {
    const Result<Parent> parent = open(folder.string());
    return parent ? std::string() : parent.error().text();
  };
  put(folder / "adapter_config.json", R"({"peft_type": "IA3", "r": 8})");
  EXPECT_NE(why().find("IA3"), std::string::npos);
  put(folder / "adapter_config.json",
      R"({"peft_type": "LORA", "r": 8, "rank_pattern": {"q_proj": 4}})");
  EXPECT_NE(why().find("rank_pattern"), std::string::npos);
  put(folder / "adapter_config.json", kPeft);
  fs::rename(folder / "adapter_model.safetensors", folder / "adapter_model.bin");
  EXPECT_NE(why().find("is a pickle file"), std::string::npos);
  EXPECT_EQ(open((folder_ / "none").string()).error().code, ErrorCode::kNotFound);
  EXPECT_EQ(open(folder_.path().string()).error().code, ErrorCode::kNotFound);
}

TEST(ExpertRank, IsFoundWhereFlagsCanStandForTheAdapter) {
  const auto rank = [](const char* changes) {
    auto config = Json::parse(R"({"r": 16, "lora_alpha": 32, "peft_version": "0.21.3",
        "target_modules": ["q_proj"],
        "target_parameters": ["mlp.experts.down_proj", "mlp.experts.gate_up_proj"],
        "rank_pattern": {"experts.down_proj": 4, "experts.gate_up_proj": 4},
        "alpha_pattern": {"down_proj": 8, "gate_up_proj": 8}})");
    config.update(Json::parse(changes));
    const Result<std::uint64_t> found = expert_rank_of(config.dump());
    return found ? strf("rank {}.", *found) : found.error().what;
  };
  const std::pair<const char*, const char*> cases[] = {
      {"{}", "rank 4."},
      {R"({"use_rslora": true, "lora_alpha": 16})", "rank 4."},
      {R"({"rank_pattern": {}, "alpha_pattern": null})", "rank 16."},
      {R"({"rank_pattern": {}, "alpha_pattern": {}, "target_parameters": null})", "rank 0."},
      {R"({"alpha_pattern": {}})", "another scale"},
      {R"({"rank_pattern": {"down_proj": 4}})", "rank_pattern"},
      {R"({"rank_pattern": {}, "alpha_pattern": {}, "target_parameters": ["w"]})", "two weights"},
      {R"({"target_modules": []})", "without target_modules"},
      {R"({"peft_version": "0.19.0"})", "swapped"}};
  for (const auto& [changes, words] : cases) {
    EXPECT_NE(rank(changes).find(words), std::string::npos) << rank(changes);
  }
}

std::string changes(const char* before, const char* now, bool whole) {
  std::string out;
  for (const Change& change :
       compare_recipes(*recipe_from_json(before, whole), *recipe_from_json(now, true))) {
    out += strf("{}{}{}", out.empty() ? "" : "; ", change.reason.empty() ? "free " : "",
                change.text().substr(0, change.text().find(" (")));
  }
  return out;
}

TEST(Recipe, EachDifferenceIsNamedWithBothValues) {
  EXPECT_EQ(
      changes(R"({"lora_r": 8, "inner_lr": 0.01, "betas": [0.9, 0.99], "outer": "sgd"})",
              R"({"lora_r": 8, "inner_lr": 0.5, "betas": [0.9, 0.9], "outer": "auto"})", true),
      "--inner-lr: 0.01 → 0.5; --betas: 0.9,0.99 → 0.9,0.9; --outer: sgd → auto");
  EXPECT_EQ(changes(R"({"micro_batch_size": 1, "log_every": 1})",
                    R"({"micro_batch_size": 2, "log_every": 9})", true),
            "free --micro-batch-size: 1 → 2");
}

TEST(Recipe, AFlagThatAStoredRecipeLacksHadItsDefault) {
  const char* const stored = R"({"seed": 0})";
  EXPECT_EQ(changes(stored, R"({"seed": 0, "island_backend": "torch", "dora": false,
                                "lora_r": 16, "warmup": 0.03})",
                    true),
            "");
  EXPECT_EQ(changes(stored, R"({"seed": 0, "island_backend": "mlx"})", true), "");
  EXPECT_EQ(changes(stored, R"({"seed": 0, "island_backend": "other"})", true),
            "--island-backend: not set → other");
  EXPECT_EQ(changes("{}", R"({"lora_r": 16})", true), "--lora-r: not set → 16")
      << "not made by Yeto";
}

TEST(Recipe, SftAndRlDifferInTheModeAndNotInEveryRlFlag) {
  const char* const sft = R"({"seed": 0})";
  const char* const rl = R"({"seed": 0, "training_mode": "rl", "rollout_batch_size": 4})";
  for (const bool whole : {true, false}) {
    EXPECT_EQ(changes(sft, rl, whole), "--training-mode: sft → rl");
    EXPECT_EQ(changes(rl, sft, whole), "--training-mode: rl → sft");
    EXPECT_EQ(changes(rl, R"({"seed": 0, "training_mode": "rl", "rollout_batch_size": 8})", whole),
              "--rollout-batch-size: 4 → 8");
  }
  EXPECT_EQ(changes(R"({"algorithm": "a"})", R"({"algorithm": "b"})", false),
            "the digest of the RL algorithm: a → b");
}

TEST(Recipe, AnotherSpellingIsNoDifference) {
  const char* const same[][2] = {
      {R"({"lora_targets": "q_proj,v_proj"})", R"({"lora_targets": "v_proj,q_proj,v_proj"})"},
      {R"({"lora_targets": "auto", "targets": "a,b"})", R"({"lora_targets": "b,a"})"},
      {R"({"lora_targets": "auto", "targets": "a,b"})",
       R"({"lora_targets": "all-linear", "targets": "b,a"})"},
      {R"({"train_modules": ["a", "b"]})", R"({"train_modules": ["b", "a"]})"},
      {R"({"template_arg": ["a=1", "b=2"]})", R"({"template_arg": ["b=2", "a=1"]})"},
      {R"({"lora_alpha": 8})", R"({"lora_alpha": 8.0})"},
      {R"({"schedule": "cosine", "decay_share": 0.2})",
       R"({"schedule": "cosine", "decay_share": 0.5})"},
      {R"({"wire_dtype": "q4", "push_dtype": "q4"})", R"({"wire_dtype": "q4"})"},
  };
  for (const auto& [before, now] : same) {
    EXPECT_EQ(changes(before, now, true), "") << now;
  }
  const char* const different[][2] = {
      {R"({"lora_targets": "auto", "targets": "a,b"})", R"({"lora_targets": "a"})"},
      {R"({"lora_targets": "re:a{1,2,3}"})", R"({"lora_targets": "re:a{1,2,2,3}"})"},
      {R"({"template_arg": ["a=1", "a=2"]})", R"({"template_arg": ["a=2", "a=1"]})"},
      {R"({"schedule": "wsd", "decay_share": 0.2})", R"({"schedule": "wsd", "decay_share": 0.5})"},
  };
  for (const auto& [before, now] : different) {
    EXPECT_NE(changes(before, now, true), "") << now;
  }
}

TEST(Recipe, TheRemedyIsWhatAUserTypes) {
  const auto remedy = [](const char* field, const char* before) {
    return Change{field, {before}, {"0"}, ""}.remedy();
  };
  EXPECT_EQ(remedy("warmup", "0.03"), "pass --warmup 3");
  EXPECT_EQ(remedy("betas", "[0.9, 0.99]"), "pass --betas 0.9,0.99");
  EXPECT_EQ(remedy("nf4_double", "false"), "pass --nf4-double off");
  EXPECT_EQ(remedy("dora", "true"), "pass --dora");
  EXPECT_EQ(remedy("dora", "false"), "remove --dora");
  EXPECT_EQ(remedy("train_modules", "[]"), "remove --train-modules");
  EXPECT_EQ(remedy("lora_targets", R"("re:.*_proj")"), "pass --lora-targets 're:.*_proj'");
  EXPECT_EQ(remedy("template_arg", R"(["a=1", "b=2"])"),
            "pass --template-arg a=1 --template-arg b=2");
}

TEST(Recipe, WhatIsNotToldIsNoDifference) {
  EXPECT_EQ(changes("{}", R"({"dedup": "row"})", true), "--dedup: not set → row");
  EXPECT_EQ(changes("{}", R"({"dedup": "row"})", false), "");
  EXPECT_EQ(changes("{}", R"({"base": "ab"})", true), "") << "nobody looked";
  EXPECT_FALSE(recipe_from_json("[]", true));
}

}  // namespace
}  // namespace yeto::lineage
