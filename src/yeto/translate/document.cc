// SPDX-License-Identifier: Apache-2.0
#include "yeto/translate/document.h"

#include <yaml-cpp/yaml.h>

#include <algorithm>
#include <iterator>
#include <map>

#include "yeto/base/format.h"
#include "yeto/base/words.h"
#include "yeto/config/yaml_syntax.h"

namespace yeto::translate {
namespace {

class TreeBuilder {
 public:
  explicit TreeBuilder(std::string file) : file_(std::move(file)) {}

  // Throws YAML::Exception.
  Node build_root(const YAML::Node& map) {
    Node root = build(map, "", "", map.Mark(), 0);
    for (const auto& entry : map) {
      const int start = entry.second.Mark().pos;  // Of an alias, that of its anchor.
      const auto member = std::ranges::find(root.children, entry.first.Scalar(), &Node::key);
      if (member != root.children.end()) {
        member->holds_anchor = uses_[start] > 1 && start > entry.first.Mark().pos;
      }
    }
    return root;
  }

 private:
  Node build(const YAML::Node& value, const std::string& key, const std::string& path,
             const YAML::Mark& at, int depth) {
    // Aliases can make a small file huge, or endless.
    bytes_ += sizeof(Node) + key.size() + path.size() + value.Scalar().size();
    if (depth > kDepthMax || bytes_ > kBytesMax) {
      throw YAML::ParserException(at, "the file is too large or too deeply nested");
    }
    Node node{
        Node::Kind::kNull, key, value.Scalar(), {}, {file_, at.line + 1, at.column + 1}, path};
    uses_[value.Mark().pos] += value.IsNull() || depth == 0 ? 0 : 1;
    if (value.IsScalar()) {
      node.kind = Node::Kind::kScalar;
    } else if (value.IsSequence()) {
      node.kind = Node::Kind::kList;
      for (const YAML::Node& item : value) {
        node.children.push_back(build(item, key, path, item.Mark(), depth + 1));
      }
    } else if (value.IsMap()) {
      node.kind = Node::Kind::kMap;
      node.children = members(value, path, depth + 1);
    }
    return node;
  }

  std::vector<Node> members(const YAML::Node& map, const std::string& path, int depth) {
    std::map<std::string, Node> by_key;
    for (const auto& entry : map) {
      const std::string key = entry.first.Scalar();
      const std::string own_path = path.empty() ? key : strf("{}.{}", path, key);
      Node member =
          build(entry.second, key, key == "<<" ? path : own_path, entry.first.Mark(), depth);
      if (key != "<<") {
        by_key[key] = std::move(member);
        continue;
      }
      for (const Node& merged : member.is_map() ? std::vector{member} : member.children) {
        for (const Node& inherited : merged.children) {
          by_key.emplace(inherited.key, inherited);
        }
      }
    }
    std::vector<Node> out;
    out.reserve(by_key.size());
    for (auto& [key, member] : by_key) {
      out.push_back(std::move(member));
    }
    return out;
  }

  static constexpr int kDepthMax = 32;
  static constexpr std::size_t kBytesMax = std::size_t{16} << 20;
  std::string file_;
  std::size_t bytes_ = 0;
  std::map<int, int> uses_;  // By the place in the text at which a value starts.
};

template <typename Matches>
void move_keys(Node& node, const Matches& matches, std::vector<Node>& out) {
  if (node.is_map()) {
    std::ranges::copy_if(node.children, std::back_inserter(out), matches);
    std::erase_if(node.children, matches);
  }
  for (Node& child : node.children) {
    move_keys(child, matches, out);
  }
}

}  // namespace

bool Node::is_on() const {
  if (kind != Kind::kScalar) {
    return !children.empty();
  }
  return !text.empty() && !is_among("false no off none", plain_name(text)) && number_of(text) != 0;
}

bool Node::has_null(std::string_view name) const {
  return !find(name) && std::ranges::count(children, name, &Node::key) > 0;
}

const Node& Node::find(Names keys) const {
  static const Node kMissing;
  for (const std::string& name : split(keys, ' ')) {
    const auto found = std::ranges::find(children, name, &Node::key);
    if (is_map() && found != children.end() && *found) {
      return *found;
    }
  }
  return kMissing;
}

const Node& Node::take(Names keys) const {
  const Node& found = find(keys);
  found.was_read = true;
  for (const Node& other : children) {  // Another name of the key may say the same.
    other.was_read |= !found.text.empty() && other.text == found.text && is_among(keys, other.key);
  }
  return found;
}

std::vector<Node> Node::erase(std::string_view name) {
  std::vector<Node> out;
  move_keys(*this, [&](const Node& one) { return one.path == name; }, out);
  if (out.empty()) {
    const std::string end = strf(".{}", name);
    move_keys(*this, [&](const Node& one) { return one.path.ends_with(end); }, out);
  }
  return out;
}

Result<Node> parse_document(const std::string& text, const std::string& file) {
  try {
    const YAML::Node root = YAML::Load(config::checked_yaml(text));
    if (!root.IsMap()) {
      return fail(ErrorCode::kConfig, "the file is not a map of keys and values", file);
    }
    return TreeBuilder(file).build_root(root);
  } catch (const YAML::Exception& problem) {
    return fail(ErrorCode::kConfig, strf("line {}: {}", problem.mark.line + 1, problem.msg), file);
  }
}

}  // namespace yeto::translate
