// SPDX-License-Identifier: Apache-2.0
// Goal: it is always clear which tensors a model has and where, or the folder is refused by the
// name of what is wrong. Method: small folders with one fault each.
#include "yeto/weights/model_folder.h"

#include <gtest/gtest.h>

#include <array>

#include "yeto/base/files.h"
#include "yeto/base/folder_testing.h"
#include "yeto/base/format.h"

namespace yeto::weights {
namespace {

class ModelFolderTest : public ::testing::Test {
 protected:
  void put(const std::string& file, const std::vector<std::string>& tensors) const {
    static constexpr std::array<float, 3> kValues = {1, 2, 3};
    std::vector<TensorOut> out;
    for (const std::string& name : tensors) {
      out.push_back({name, DType::kF32, {3}, as_bytes_view(std::span<const float>(kValues))});
    }
    ASSERT_TRUE(write_safetensors(folder_ / file, out, {}));
  }
  void put_index(std::string_view text) const {
    ASSERT_TRUE(write_file_atomic(folder_ / kIndexName, text));
  }
  std::string refusal(ErrorCode code = ErrorCode::kModel) const {
    const Result<ModelFolder> model = ModelFolder::open(folder_.path());
    EXPECT_FALSE(model);
    EXPECT_EQ(model.error().code, code);
    return model.error().what;
  }
  testing::TemporaryFolder folder_;
};

TEST_F(ModelFolderTest, AnIndexAloneSaysWhatBelongsToTheModel) {
  put("a.safetensors", {"x", "y"});
  put("b.safetensors", {"z", "unnamed"});
  put("consolidated.safetensors", {"x", "y", "z"});
  put_index(
      index_text({{"x", "a.safetensors"}, {"y", "a.safetensors"}, {"z", "b.safetensors"}}, 36));
  const Result<ModelFolder> model = ModelFolder::open(folder_.path());
  ASSERT_TRUE(model) << model.error().text();
  EXPECT_EQ(model->files(), (std::vector<std::string>{"a.safetensors", "b.safetensors"}));
  EXPECT_EQ(model->strays(), std::vector<std::string>{"consolidated.safetensors"});
  EXPECT_EQ(model->tensors().size(), 3u);
  EXPECT_EQ(model->find("unnamed"), nullptr);
  ASSERT_NE(model->find("z"), nullptr);
  EXPECT_EQ(model->find("z")->bytes().size(), 12u);
}

TEST_F(ModelFolderTest, WhatIsWrongWithAnIndexIsNamed) {
  put("a.safetensors", {"x"});
  put_index(R"({"weight_map": {"x": "a.safetensors", "y": "b.safetensors"}})");
  EXPECT_EQ(refusal(), "the weight file b.safetensors is missing");
  put("b.safetensors", {"z"});
  EXPECT_EQ(refusal(), "the tensor y is missing: b.safetensors does not have it");
  put("b.safetensors", {"x", "y"});
  EXPECT_EQ(refusal(), "the tensor x is in two weight files, a.safetensors and b.safetensors");
  put_index(R"({"weight_map": {"x": "a.safetensors", "x": "b.safetensors"}})");
  EXPECT_EQ(refusal(), "the index of the weights is damaged: it lists the tensor x twice");
  put_index(R"({"weight_map": {"x": "../a.safetensors"}})");
  EXPECT_EQ(refusal(), "the weight file ../a.safetensors is missing");
  for (const char* text :
       {"", "[]", "{}", R"({"weight_map": {}})", R"({"weight_map": {"x": 1}})"}) {
    put_index(text);
    EXPECT_NE(refusal().find("index of the weights is damaged"), std::string::npos) << text;
  }
}

TEST_F(ModelFolderTest, WithoutAnIndexThereIsOneFile) {
  EXPECT_EQ(refusal(), "the folder has no weights");
  ASSERT_TRUE(write_file_atomic(folder_ / "pytorch_model.bin", "x"));
  EXPECT_EQ(refusal(), "the folder has no safetensors weights, only .bin");
  put("model.safetensors", {"x"});
  EXPECT_TRUE(ModelFolder::open(folder_.path()));
  put("other.safetensors", {"x"});
  EXPECT_NE(refusal().find("2 weight files (model.safetensors, other.safetensors)"),
            std::string::npos);
  ASSERT_TRUE(write_file_atomic(folder_ / "other.safetensors", "no tensors"));
  put_index(R"({"weight_map": {"x": "other.safetensors"}})");
  refusal(ErrorCode::kData);
  EXPECT_EQ(ModelFolder::open(folder_ / "none").error().code, ErrorCode::kNotFound);
}

TEST_F(ModelFolderTest, ShardsAreNoLargerThanAskedFor) {
  std::vector<TensorInfo> tensors;
  for (int i = 0; i < 40; ++i) {
    tensors.push_back(
        {strf("layers.{}.weight", i), DType::kF32, {static_cast<std::uint64_t>(i), 10}});
  }
  tensors[20].shape = {5000};
  const auto shards = plan_shards(tensors, 4000);
  ASSERT_TRUE(shards);
  std::size_t seen = 0;
  for (std::size_t i = 0; i < shards->size(); ++i) {
    const FileHead& head = (*shards)[i].head;
    EXPECT_EQ((*shards)[i].name, strf("model-{:05}-of-{:05}.safetensors", i + 1, shards->size()));
    const bool alone = head.tensors.size() == 1 && head.tensors[0].name == tensors[20].name;
    EXPECT_TRUE(alone || head.bytes.size() + head.tensors.back().end <= 4000) << i;
    seen += head.tensors.size();
  }
  EXPECT_EQ(seen, tensors.size());
  EXPECT_EQ(plan_shards(tensors, 1'000'000)->at(0).name, "model.safetensors");
}

}  // namespace
}  // namespace yeto::weights
