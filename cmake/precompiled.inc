// SPDX-License-Identifier: Apache-2.0
// The precompiled header: what most modules include.
#include <algorithm>
#include <array>
#include <atomic>
#include <chrono>
#include <cmath>
#include <condition_variable>
#include <deque>
#include <filesystem>
#include <functional>
#include <map>
#include <memory>
#include <mutex>
#include <optional>
#include <ranges>
#include <set>
#include <span>
#include <string>
#include <thread>
#include <unordered_map>
#include <variant>
#include <vector>

#include "yeto/base/format.h"
#include "yeto/base/json_impl.h"

// Nothing calls these functions: they instantiate the templates that most modules use. Clang then
// generates their code once and not in each unit. g++ would instantiate them again in each unit.
#ifdef __clang__
namespace yeto::precompiled {

template <class T>
Result<T> use_value(const T& value) {
  std::vector<T> list = {value};
  std::vector<T> copy(list.begin(), list.end());
  list = copy;
  list.push_back(value);
  list.push_back(T(value));
  list.insert(list.end(), copy.begin(), copy.end());
  list.erase(list.begin());
  list.resize(list.size() + 1);
  list.reserve(1);
  list.assign(1, value);
  copy = std::move(list);
  std::map<std::string, T> map = {{"", value}};
  map[""] = map.find("") == map.end() ? std::optional(value).value_or(value) : map.at("");
  Result<T> result = fail(ErrorCode::kInternal, "");
  return result ? std::move(result) : Result<T>(*result);
}

inline std::string use_json(std::string_view view, const std::string& text) {
  Json json = view;
  json["a"] = {{"a", 1},
               {"b", text},
               {"c", 0.5},
               {"d", true},
               {text, nullptr},
               {"e", view},
               {"f", std::int64_t{1}},
               {"g", std::uint64_t{1}}};
  json[text] = json.get<std::vector<std::string>>();
  json.push_back(Json::array({Json::object()}));
  for (const auto& [key, value] : json.items()) {
    json.erase(key);
    json.update(value);
  }
  json = {json.value("a", 1),
          json.value("a", 0.5),
          json.value("a", true),
          json.value("a", text),
          json.value("a", std::int64_t{1}),
          json.value("a", std::uint64_t{1})};
  const bool found = json == json.at(0) && json.contains("a") && json.find("a") != json.end();
  return found ? json.dump() : json.at("a").get<std::string>();
}

inline Status use_all(const std::filesystem::path& path, std::string text) {
  text = use_json(text, text);
  text = "a" + (path / "a" / text).string() + "a" + text + 'a' + std::string(std::string_view());
  std::set<std::string> names = {text};
  std::vector<std::string> words(names.begin(), names.end());
  std::ranges::sort(words);
  if (use_value(text) && use_value(0.5) && use_value(0.5F) && use_value(1) && use_value(path) &&
      use_value(std::int64_t{1}) && use_value(std::uint64_t{1}) && use_value(std::uint32_t{1}) &&
      use_value(std::uint8_t{1}) && use_value(std::byte{1}) && use_value(std::string_view())) {
    return Unit{};
  }
  return fail(Error{});
}

}  // namespace yeto::precompiled
#endif
