package config

import (
	"encoding/json"
	"errors"
	"fmt"
	"slices"
	"strconv"
	"strings"
)

// List is a sorted set of words. Its text form is a comma-separated list.
type List []string

// String returns the words as a comma-separated list.
func (l List) String() string { return strings.Join(l, ",") }

// Set reads a comma-separated list.
func (l *List) Set(list string) error {
	words := strings.Split(list, ",")
	slices.Sort(words)
	*l = slices.Compact(words)
	return nil
}

// UnmarshalJSON parses a JSON string that holds a comma-separated list, as in a configuration file.
func (l *List) UnmarshalJSON(data []byte) error {
	var list string
	if err := json.Unmarshal(data, &list); err != nil {
		return err
	}
	if list == "" {
		return nil
	}
	return l.Set(list)
}

// origins is a flag.Value for a List of CORS origins: either "*" or URLs.
type origins struct{ list *List }

func (v origins) String() string { return v.list.String() }

func (v origins) Set(list string) error {
	if list == "*" {
		return v.list.Set(list)
	}
	urls, err := ParseURLs(list)
	if err != nil {
		return err
	}
	return v.list.Set(urls.String())
}

// words is a flag.Value for a comma-separated list. The list keeps its order. An empty text becomes one empty word.
type words struct{ list *[]string }

func (v words) String() string { return strings.Join(*v.list, ",") }

func (v words) Set(list string) error {
	*v.list = strings.Split(list, ",")
	return nil
}

// set is a flag.Value for a comma-separated list. It sorts the list and removes duplicates.
type set struct{ list *[]string }

func (v set) String() string { return words(v).String() }

func (v set) Set(list string) error { return (*List)(v.list).Set(list) }

// choice is a flag.Value that accepts one word from a fixed list.
type choice struct {
	value *string
	of    []string
}

var errInvalidValue = errors.New("invalid value")

func (v choice) String() string { return *v.value }

// Form describes the values that Set accepts.
func (v choice) Form() string { return strings.Join(v.of, " or ") }

func (v choice) Set(word string) error {
	if !slices.Contains(v.of, word) {
		return errInvalidValue
	}
	*v.value = word
	return nil
}

// choices is a flag.Value that checks each word of a comma-separated list, and then discards the list.
type choices struct{ of []string }

func (v choices) String() string { return "" }

func (v choices) Set(list string) error {
	for word := range strings.SplitSeq(list, ",") {
		if !slices.Contains(v.of, word) {
			return fmt.Errorf("invalid value %q", word)
		}
	}
	return nil
}

type uint32Value struct{ value *uint32 }

func (v uint32Value) String() string { return strconv.FormatUint(uint64(*v.value), 10) }

// Get implements flag.Getter.
func (v uint32Value) Get() any { return *v.value }

func (v uint32Value) Set(text string) error {
	n, err := strconv.ParseUint(text, 0, 32)
	*v.value = uint32(n)
	return err
}
