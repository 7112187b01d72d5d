package installed

import (
	"errors"
	"fmt"
	"maps"
	"regexp"
	"strings"
	"unicode/utf8"
)

// variables maps names to values.
type variables map[string]string

const (
	lineEnds = "\n\r"
	blanks   = " \t"
)

var (
	validName = regexp.MustCompile(`^[A-Za-z_][A-Za-z0-9_]*$`)
	// Before version 254, systemd continues a comment whose line ends in a backslash.
	commentEnd    = regexp.MustCompile(`^[^\n\r]*`)
	oldCommentEnd = regexp.MustCompile(`^(?s:[^\n\r\\]|\\.?)*`)
)

var errAmbiguous = errors.New("a comment ends in a backslash, so some versions of systemd skip the next line: remove the backslash")

// parseEnvFile reads a file as systemd reads an EnvironmentFile (see systemd.exec(5)). It skips lines without "=" or with an invalid
// name, and the last assignment wins. It refuses a file that systemd would drop, or that versions of systemd read differently.
func parseEnvFile(text string) (variables, error) {
	if strings.Contains(text, "\x00") {
		return nil, errors.New("the file has a NUL byte: save it as UTF-8")
	}
	env, err := assignments(text, commentEnd)
	if err != nil {
		return nil, err
	}
	if old, _ := assignments(text, oldCommentEnd); !maps.Equal(env, old) {
		return nil, errAmbiguous
	}
	return env, nil
}

func assignments(text string, comment *regexp.Regexp) (variables, error) {
	env := variables{}
	for {
		text = strings.TrimLeft(text, blanks+lineEnds)
		if text == "" {
			return env, nil
		}
		if text[0] == '#' || text[0] == ';' {
			text = text[len(comment.FindString(text)):]
			continue
		}
		end := 1 + strings.IndexAny(text[1:], "="+lineEnds) // the first character belongs to the name, even if it is "="
		if end == 0 {
			return env, nil
		}
		if text[end] != '=' {
			text = text[end:]
			continue
		}
		name := strings.TrimRight(text[:end], blanks)
		var value string
		value, text = cutValue(text[end+1:])
		if !utf8.ValidString(name) || !utf8.ValidString(value) {
			return nil, fmt.Errorf("the line of %q is not valid UTF-8, so systemd ignores the whole file: save it as UTF-8", name)
		}
		if validName.MatchString(name) {
			env[name] = value
		}
	}
}

// cutValue returns the value at the start of text. A value is any number of quoted parts, and then a part without quotes.
func cutValue(text string) (value, rest string) {
	for {
		text = strings.TrimLeft(text, blanks)
		var part string
		switch {
		case strings.HasPrefix(text, "'"):
			part, text, _ = strings.Cut(text[1:], "'")
		case strings.HasPrefix(text, `"`):
			part, text = cutDoubleQuoted(text[1:])
		default:
			part, text = cutUnquoted(text)
			return value + part, text
		}
		value += part
	}
}

func cutDoubleQuoted(text string) (part, rest string) {
	var b []byte
	for i := 0; i < len(text); i++ {
		switch c := text[i]; {
		case c == '"':
			return string(b), text[i+1:]
		case c != '\\':
			b = append(b, c)
		case i+1 < len(text):
			i++
			if strings.IndexByte("\"\\`$", text[i]) >= 0 {
				b = append(b, text[i])
			} else if text[i] != '\n' {
				b = append(b, c, text[i])
			}
		}
	}
	return string(b), ""
}

// cutUnquoted reads to the end of the line. Quotes and "#" are ordinary characters here.
func cutUnquoted(text string) (part, rest string) {
	var b []byte
	kept := 0 // the length without trailing blanks
	for i := 0; i < len(text); i++ {
		switch c := text[i]; {
		case strings.IndexByte(lineEnds, c) >= 0:
			return string(b[:kept]), text[i:]
		case c == '\\':
			if i++; i < len(text) && strings.IndexByte(lineEnds, text[i]) < 0 {
				b = append(b, text[i])
			}
			kept = len(b)
		default:
			if b = append(b, c); strings.IndexByte(blanks, c) < 0 {
				kept = len(b)
			}
		}
	}
	return string(b[:kept]), ""
}
