// SPDX-License-Identifier: Apache-2.0
// Goal: each link of the chain is told apart, and a changed byte anywhere is found where it is.
// Method: a small line of artifacts with a base and rows, all of them made by hand.
#include "yeto/lineage/lineage.h"

#include <gtest/gtest.h>

#include "yeto/artifact/draft.h"
#include "yeto/artifact/key_testing.h"
#include "yeto/base/files.h"
#include "yeto/base/format.h"
#include "yeto/base/rng.h"
#include "yeto/weights/safetensors.h"

namespace yeto::lineage {
namespace {

namespace fs = std::filesystem;
using artifact::Draft;
using artifact::Manifest;

class LineageTest : public ::testing::Test {
 protected:
  LineageTest() : dir_(fs::temp_directory_path() / strf("yeto-lineage-{:016x}", random_u64())) {
    fs::create_directories(dir_ / "base");
    put("base/config.json", "{}");
    put("base/tokenizer.json", "{}");
    put_weights(1.0F);
    put("rows.jsonl", "{\"messages\": []}\n");
    places_.base = dir_ / "base";
    places_.data = {(dir_ / "rows.jsonl").string()};
    Manifest first;
    first.kind = "adapter";
    first.run.id = "01ABC";
    first.base.id = "tiny";
    first.base.tree_sha256 = *artifact::base_digest(dir_ / "base", {"model.safetensors"}, false);
    first.data.emplace_back();
    first.data[0].id = "rows.jsonl";
    // Over size and digest of each file: what the token cache records.
    first.data[0].content_sha256 = source_digest();
    adapter_ = make("adapter", first);
    make("merged", merged_from(adapter_));
    places_.parents = {dir_ / "adapter"};
  }
  static Manifest merged_from(const Manifest& adapter) {
    Manifest merged = artifact::child_of(adapter, "merge");
    merged.kind = "merged-model";
    return merged;
  }
  ~LineageTest() override { fs::remove_all(dir_); }
  void put(const std::string& name, std::string_view text) const {
    fs::create_directories((dir_ / name).parent_path());
    EXPECT_TRUE(write_file_atomic(dir_ / name, text));
  }
  void put_weights(float value) const {
    const std::vector<float> values{value};
    const std::vector<weights::TensorOut> tensors{
        {"w", DType::kF32, {1}, as_bytes_view(std::span(values))}};
    EXPECT_TRUE(weights::write_safetensors(dir_ / "base" / "model.safetensors", tensors, {}));
  }
  // What a mismatch says that it has found.
  Sha256 source_digest() const {
    Manifest none;
    none.kind = "adapter";
    none.data.emplace_back();
    none.data[0].content_sha256 = Sha256{};
    make("probe", none);
    const std::vector<Link> links = *trace(dir_ / "probe", places_);
    fs::remove_all(dir_ / "probe");
    for (const Link& link : links) {
      const std::size_t at = link.text.find("found ");
      if (link.name == "data" && at != std::string::npos) {
        Sha256 out{};
        const Bytes bytes = *from_hex(link.text.substr(at + 6, 64));
        std::copy(bytes.begin(), bytes.end(), out.begin());
        return out;
      }
    }
    ADD_FAILURE() << "no digest of the rows";
    return {};
  }
  Manifest make(const std::string& name, const Manifest& manifest) const {
    Result<Draft> draft = Draft::begin(dir_ / name);
    EXPECT_TRUE(write_file_atomic(draft->folder() / "weights", name));
    return *draft->publish(manifest);
  }
  // "files ok, signature unknown, …"
  std::string verdicts(const std::string& name = "merged") const {
    const auto links = trace(dir_ / name, places_);
    EXPECT_TRUE(links) << links.error().text();
    std::string out;
    for (const Link& link : *links) {
      out += strf("{}{} {}", out.empty() ? "" : ", ", link.name, verdict_name(link.verdict));
    }
    return out;
  }
  std::string text_of(const std::string& name) const {
    const std::vector<Link> links = *trace(dir_ / "merged", places_);
    for (const Link& link : links) {
      if (link.name == name) {
        return link.text;
      }
    }
    return "";
  }

  const fs::path dir_;
  Places places_;
  Manifest adapter_;
};

TEST_F(LineageTest, TheWholeChainIsCompared) {
  EXPECT_EQ(verdicts(),
            "files ok, signature unknown, adapter ok, run unknown, base ok, data ok, code unknown");
}

TEST_F(LineageTest, WhatIsNotAtHandIsUnknown) {
  places_ = {};
  EXPECT_EQ(verdicts(),
            "files ok, signature unknown, adapter unknown, run unknown, base unknown, "
            "data unknown, code unknown");
}

TEST_F(LineageTest, AChangedByteIsFoundInItsLink) {
  put("merged/weights", "mergeD");
  EXPECT_EQ(verdicts().substr(0, 14), "files MISMATCH");
  put("merged/weights", "merged");
  put("adapter/weights", "adapteR");
  EXPECT_NE(verdicts().find("files ok, signature unknown, adapter MISMATCH"), std::string::npos);
  EXPECT_NE(text_of("adapter").find("weights has the SHA-256"), std::string::npos);
  put("adapter/weights", "adapter");
  put("rows.jsonl", "{\"messages\": [1]}\n");
  EXPECT_NE(verdicts().find("data MISMATCH"), std::string::npos);
  put_weights(2.0F);
  EXPECT_NE(verdicts().find("base MISMATCH"), std::string::npos);
  EXPECT_NE(text_of("base").find(hex(*adapter_.base.tree_sha256)), std::string::npos);
}

TEST_F(LineageTest, AnotherParentIsAMismatch) {
  make("other", adapter_);
  places_.parents = {dir_ / "other"};
  EXPECT_NE(verdicts().find("adapter unknown, adapter MISMATCH"), std::string::npos);
  EXPECT_NE(verdicts("adapter").find("adapter MISMATCH"), std::string::npos) << "it has no parent";
}

TEST_F(LineageTest, WhoMustHaveSignedIsCompared) {
  places_.signers.emplace_back();
  EXPECT_NE(verdicts().find("signature MISMATCH"), std::string::npos);
  const auto key = *artifact::SigningKey::read(testing::make_key(dir_ / "run.key"));
  ASSERT_TRUE(artifact::sign_artifact(dir_ / "merged", key));
  EXPECT_NE(verdicts().find("signature MISMATCH"), std::string::npos) << "by somebody else";
  EXPECT_NE(text_of("signature").find("found " + hex(key.public_key())), std::string::npos);
  places_.signers.push_back(key.public_key());
  EXPECT_NE(verdicts().find("signature ok, adapter ok"), std::string::npos)
      << "the artifact's signature covers the parent's files";
}

TEST_F(LineageTest, ASignatureOfAParentMustBeRight) {
  const auto key = *artifact::SigningKey::read(testing::make_key(dir_ / "run.key"));
  const auto other = *artifact::SigningKey::read(testing::make_key(dir_ / "other.key"));
  ASSERT_TRUE(artifact::sign_artifact(dir_ / "merged", key));
  ASSERT_TRUE(artifact::sign_artifact(dir_ / "adapter", other));
  EXPECT_NE(text_of("adapter").find("signed by the key " + hex(other.public_key())),
            std::string::npos);
  places_.signers = {key.public_key()};
  EXPECT_NE(verdicts().find("signature ok, adapter MISMATCH"), std::string::npos);
  places_.signers.push_back(other.public_key());
  EXPECT_NE(verdicts().find("signature ok, adapter ok"), std::string::npos);
  put("adapter/yeto_manifest.sig", "ed25519 12\n34\n");
  EXPECT_NE(verdicts().find("signature ok, adapter MISMATCH"), std::string::npos);
}

// The child names the files of its parent, not its manifest.
TEST_F(LineageTest, AParentWithAnotherStoryIsAMismatch) {
  Manifest second = artifact::child_of(adapter_, "branch");
  second.kind = "adapter";
  make("merged2", merged_from(make("second", second)));
  places_.parents = {dir_ / "adapter", dir_ / "second"};
  EXPECT_NE(verdicts("merged2").find("signature unknown, adapter ok, adapter ok, run"),
            std::string::npos);
  std::string manifest = *read_text_file(dir_ / "second" / "yeto_manifest.json");
  const std::string digest = hex(*adapter_.tree_sha256);
  manifest.replace(manifest.find(digest), 8, "00000000");
  put("second/yeto_manifest.json", manifest);
  EXPECT_NE(verdicts("merged2").find("signature unknown, adapter MISMATCH, adapter ok, run"),
            std::string::npos);
}

TEST_F(LineageTest, AnAdapterOfPeftAloneIsFoundToo) {
  for (const std::string_view name : {artifact::kAdapterConfig, artifact::kAdapterWeights}) {
    put(strf("peft/{}", name), "{}");
  }
  make("merged2", merged_from(*artifact::read_adapter_manifest(dir_ / "peft")));
  places_.parents = {dir_ / "peft"};
  EXPECT_NE(verdicts("merged2").find("signature unknown, adapter ok"), std::string::npos);
  put(strf("peft/{}", artifact::kAdapterConfig), "[]");
  EXPECT_NE(verdicts("merged2").find("adapter MISMATCH"), std::string::npos);
}

TEST_F(LineageTest, WhatIsNoArtifactIsRefused) {
  EXPECT_EQ(trace(dir_ / "base", places_).error().code, ErrorCode::kNotFound);
}

}  // namespace
}  // namespace yeto::lineage
