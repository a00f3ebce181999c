// SPDX-License-Identifier: Apache-2.0
// The container behind a JSON object: a map that iterates in the order of insertion.
//
// The library's own ordered_map is a vector. It reads an object of n keys in n² steps, which a
// weight index with 100,000 tensors cannot afford. It also moves its members when it grows, and
// takes objects with another key order for different. This one has the costs, stable references and
// equality of std::map. It has only the members that nlohmann::basic_json calls.
#pragma once

#include <functional>
#include <list>
#include <map>
#include <string_view>
#include <utility>

namespace yeto {

// NOLINTBEGIN(readability-identifier-naming): the library requires the standard containers' names.
template <class Key, class Value, class... Unused>
class JsonObject {
 public:
  using key_type = Key;
  using mapped_type = Value;
  using value_type = std::pair<const Key, Value>;
  using key_compare = std::less<>;
  using size_type = std::size_t;
  using iterator = typename std::list<value_type>::iterator;
  using const_iterator = typename std::list<value_type>::const_iterator;
  // NOLINTEND(readability-identifier-naming)

  JsonObject() = default;
  template <class Iterator>
  JsonObject(Iterator first, Iterator last) {
    insert(first, last);
  }
  JsonObject(const JsonObject& other) : JsonObject(other.begin(), other.end()) {}
  JsonObject(JsonObject&&) noexcept = default;
  JsonObject& operator=(const JsonObject&) = delete;
  JsonObject& operator=(JsonObject&&) noexcept = default;
  ~JsonObject() = default;

  iterator begin() { return members_.begin(); }
  iterator end() { return members_.end(); }
  const_iterator begin() const { return members_.begin(); }
  const_iterator end() const { return members_.end(); }
  const_iterator cbegin() const { return members_.begin(); }
  const_iterator cend() const { return members_.end(); }
  bool empty() const { return members_.empty(); }
  size_type size() const { return members_.size(); }
  size_type max_size() const { return members_.max_size(); }
  size_type count(std::string_view key) const { return index_.count(key); }

  iterator find(std::string_view key) {
    const auto found = index_.find(key);
    return found == index_.end() ? end() : found->second;
  }

  // A key that exists keeps its value and its position.
  std::pair<iterator, bool> emplace(std::string_view key, Value value) {
    const auto next = index_.lower_bound(key);
    if (next != index_.end() && next->first == key) {
      return {next->second, false};
    }
    const auto added = members_.emplace(members_.end(), Key(key), std::move(value));
    index_.emplace_hint(next, added->first, added);
    return {added, true};
  }
  std::pair<iterator, bool> insert(const value_type& member) {
    return emplace(member.first, member.second);
  }
  template <class Iterator>
  void insert(Iterator first, Iterator last) {
    for (; first != last; ++first) {
      emplace(first->first, Value(first->second));
    }
  }
  Value& operator[](std::string_view key) { return emplace(key, Value()).first->second; }

  iterator erase(iterator position) {
    index_.erase(position->first);
    return members_.erase(position);
  }
  void clear() {
    index_.clear();
    members_.clear();
  }

  // Orders the members by the bytes of their keys.
  void sort() {
    for (const auto& [key, position] : index_) {
      members_.splice(members_.end(), members_, position);
    }
  }

  bool operator==(const JsonObject& other) const {
    for (const auto& [key, value] : members_) {
      const auto found = other.index_.find(key);
      if (found == other.index_.end() || !(found->second->second == value)) {
        return false;
      }
    }
    return size() == other.size();
  }

 private:
  std::list<value_type> members_;
  std::map<std::string_view, iterator> index_;  // Its keys point into members_.
};

}  // namespace yeto
