package config

import (
	"cmp"
	"errors"
	"fmt"
	"os"
	"slices"
	"strings"

	"go.yaml.in/yaml/v4"
)

// This file finds the line of a mistake in a configuration file. The values are read with etcd's library, which has no positions.
// So a second parser reads the file for those.

// FileError is a mistake in a configuration file.
type FileError struct {
	Path string
	// Line begins at 1. It is 0 if no single line has the mistake.
	Line int
	Err  error
}

func (e *FileError) Error() string {
	if e.Line == 0 {
		return e.Path + ": " + e.Err.Error()
	}
	return fmt.Sprintf("%s: line %d: %v", e.Path, e.Line, e.Err)
}

func (e *FileError) Unwrap() error { return e.Err }

// entry is a key of the file. The key of a section's entry is a path, such as client-transport-security.cert-file.
type entry struct {
	line  int
	key   string
	value *yaml.Node
}

// entriesOf returns the keys of the first document, in the file's order.
func entriesOf(data []byte) (all []entry, _ error) {
	var add func(n *yaml.Node, prefix string)
	add = func(n *yaml.Node, prefix string) {
		switch n.Kind {
		case yaml.DocumentNode:
			add(n.Content[0], prefix)
		case yaml.MappingNode:
			for pair := range slices.Chunk(n.Content, 2) {
				e := entry{pair[0].Line, prefix + pair[0].Value, pair[1]}
				all = append(all, e)
				add(e.value, e.key+".")
			}
		}
	}
	var root yaml.Node
	err := yaml.Unmarshal(data, &root)
	add(&root, "")
	return all, err
}

// duplicates returns a warning for each repeated key. etcd uses the key's last value without a warning.
func duplicates(all []entry) (warnings []Warning) {
	seen := map[string]bool{}
	for _, e := range all {
		if seen[e.key] {
			warnings = append(warnings, Warning{e.key, fmt.Sprint("the configuration file has this key twice; the last one is used: line ", e.line)})
		}
		seen[e.key] = true
	}
	return warnings
}

// templates returns the keys, in lower case, whose values are used elsewhere through an alias, as after "x-tls: &tls".
func templates(all []entry) (keys []string) {
	for _, e := range all {
		if e.value.Anchor != "" && slices.ContainsFunc(all, func(user entry) bool { return hasAlias(user.value, e.value) }) {
			keys = append(keys, strings.ToLower(e.key))
		}
	}
	return keys
}

func hasAlias(n, anchored *yaml.Node) bool {
	return n.Alias == anchored || slices.ContainsFunc(n.Content, func(inner *yaml.Node) bool { return hasAlias(inner, anchored) })
}

// lineOfKey returns the last line with a key, because that one counts. It returns 0 if there is none.
func lineOfKey(all []entry, key string) int {
	for _, e := range slices.Backward(all) {
		if strings.EqualFold(e.key, key) {
			return e.line
		}
	}
	return 0
}

// lineNamedIn returns the line of the first key that a message names, or else of the first value.
func lineNamedIn(all []entry, message string) int {
	words := strings.FieldsFunc(message, func(r rune) bool { return strings.ContainsRune(" \n\"'[](),;=", r) })
	for i, word := range words {
		words[i] = strings.TrimRight(word, ":.")
		key := strings.TrimPrefix(words[i], "--")
		inPeers, ofPeers := strings.CutPrefix(key, "peer-")
		line := cmp.Or(lineOfKey(all, key), lineOfKey(all, clientSection+"."+key))
		if line == 0 && ofPeers {
			line = lineOfKey(all, peerSection+"."+inPeers)
		}
		if asKey := i == 0 || key != word || strings.Contains(key, "-"); line > 0 && asKey { // "name" is also a plain word
			return line
		}
	}
	for _, word := range words {
		if i := slices.IndexFunc(all, func(e entry) bool { return word != "" && e.value.Value == word }); i >= 0 {
			return all[i].line
		}
	}
	return 0
}

// mistakeIn adds the place to an error about the content of a file. If the file is not YAML, the parser's error replaces err.
func mistakeIn(path string, data []byte, err error) *FileError {
	all, invalid := entriesOf(data)
	syntax, ok := errors.AsType[*yaml.LoadError](invalid)
	if !ok {
		return &FileError{Path: path, Line: lineNamedIn(all, err.Error()), Err: err}
	}
	line, cause := syntax.Mark.Line, syntax.Message
	switch stop, begin, characters := syntax.Mark, syntax.ContextMark, []rune(string(data)); {
	case syntax.Stage == yaml.ReaderStage:
		cause += ": save the file as plain text in UTF-8"
	case slices.Contains(characters, '\u00a0'): // it looks like a space, and the parser stops somewhere behind it
		cause += ": the file has a no-break space (U+00A0), as text from a web page often does: replace it with a space"
	case syntax.ContextMsg == "":
	case strings.HasSuffix(syntax.ContextMsg, "simple key"), strings.HasSuffix(syntax.ContextMsg, "quoted scalar"):
		line, cause = begin.Line, cause+" "+syntax.ContextMsg // the parser misses a colon or a quote only in a later line
	case stop != begin:
		cause += fmt.Sprintf(" %s that begins in line %d", syntax.ContextMsg, begin.Line)
	case stop.Index < len(characters): // a tab is invisible in an editor
		cause += fmt.Sprintf(": %q", characters[stop.Index])
	}
	return &FileError{Path: path, Line: line, Err: errors.New(cause)}
}

// rereadFile returns nothing for a pipe, which can be read only once.
func (o *Options) rereadFile() []byte {
	if info, err := os.Stat(o.ConfigFile); err != nil || !info.Mode().IsRegular() {
		return nil
	}
	data, _ := readText(o.ConfigFile) // without the data, an error only lacks its line
	return data
}

// placed adds the file and the line to an error about invalid settings, if the configuration file has that line.
func (o *Options) placed(err error) error {
	if err == nil {
		return nil
	}
	if mistake := mistakeIn(o.ConfigFile, o.rereadFile(), err); mistake.Line > 0 {
		return mistake
	}
	return err
}

// LineOf returns the line of the configuration file that has a key, or 0.
func (o *Options) LineOf(key string) int {
	all, _ := entriesOf(o.rereadFile()) // a file that has become invalid has no keys
	return lineOfKey(all, key)
}

// withLines adds its line to each warning about a key.
func withLines(warnings []Warning, all []entry) []Warning {
	lined := slices.Clone(warnings)
	for i, w := range lined {
		if line := lineOfKey(all, w.Flag); line > 0 {
			lined[i].Text += fmt.Sprint(": line ", line)
		}
	}
	return lined
}
