package bugreport

import (
	"fmt"
	"maps"
	"regexp"
	"slices"
	"strings"
)

const notShown = "(not shown)"

var (
	// secretFlag matches the flags that hold a secret, or the path of one: people give the one for the other.
	secretFlag = regexp.MustCompile(`token|password|secret|key|identity|credentials|user|^discovery$`)
	secretText = regexp.MustCompile(`(?i)private key|secret-key|password\s*=|\n`)

	// A flag has one address, whose password may contain any character. In a text, an address ends with its word.
	flagLogin = regexp.MustCompile(`^(\w+://)?.*@`)
	flagQuery = regexp.MustCompile(`[?#].*`)
	textLogin = regexp.MustCompile(`((?:--[\w-]+=)?(?:\w+://)?)([^\s"]*)@`)
	textQuery = regexp.MustCompile(`(:(?://|\d)[^\s"?#]*)[?#](?:[^\s"\\]|\\u)+`)
)

// Mask removes the logins and the queries from the addresses in a text. JSON stays valid.
func Mask(text string) string {
	text = textLogin.ReplaceAllStringFunc(text, func(match string) string {
		parts := textLogin.FindStringSubmatch(match)
		if before, login := parts[1], parts[2]; login != "" {
			return before + "…@"
		}
		return match
	})
	return textQuery.ReplaceAllString(text, "${1}?…")
}

func flagsText(flags map[string]any) string {
	var b strings.Builder
	for _, name := range slices.Sorted(maps.Keys(flags)) {
		value := flags[name]
		switch v := value.(type) {
		case string:
			value = shown(name, v)
		case []string:
			value = shown(name, strings.Join(v, ",")) // a comma in a password has split it
		}
		fmt.Fprintf(&b, "--%s=%v\n", name, value)
	}
	return b.String()
}

func shown(flag, value string) string {
	switch kind, _, _ := strings.Cut(value, ","); {
	case value == "":
		return ""
	case flag == "auth-token" && (kind == "simple" || kind == "jwt"):
		return kind
	case secretFlag.MatchString(flag), secretText.MatchString(value), strings.ContainsAny(flagLogin.FindString(value), "?#"):
		return notShown
	case flag == "backup-schedule": // such as @daily
		return value
	}
	return flagQuery.ReplaceAllString(flagLogin.ReplaceAllString(value, "${1}…@"), "?…")
}
