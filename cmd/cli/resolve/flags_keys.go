package resolve

import (
	"errors"
	"strconv"
	"strings"

	"github.com/keelson-io/keelson/cmd/cli/command"
	"github.com/keelson-io/keelson/internal/backup/history"
	"github.com/keelson-io/keelson/internal/base/human"
	"github.com/keelson-io/keelson/internal/kube"
)

// This file has the flags for keys that several commands share, so that the same word means the same everywhere.

// DefinePrefix defines --prefix for a command whose argument is a prefix. The flag takes no separate value, so "--prefix P" and
// etcdctl's "P --prefix" both leave P as the argument. The P of "--prefix=P" becomes an argument too.
func DefinePrefix(f *command.Flags) {
	f.Own("--prefix PREFIX", "the same as the argument PREFIX", command.SwitchFunc(func(text string) error {
		if text != "true" {
			f.ArgsFromFlags = append(f.ArgsFromFlags, text)
		}
		return nil
	}))
}

// DefineNamespace defines --namespace.
func DefineNamespace(f *command.Flags, keys *history.Keys) {
	const text = "select this Kubernetes namespace and everything in it. PREFIX then means kube-apiserver's --etcd-prefix; " + kube.Registry + " if not given"
	f.Own("-n, --namespace NAMESPACE", text, func(name string) error {
		// An unset shell variable must not select every namespace.
		if name == "" || strings.Contains(name, "/") {
			return errors.New("give the name of a namespace, such as default")
		}
		keys.Namespace = name
		keys.Prefix = kube.Registry
		return nil
	})
}

// DefineKeys defines the flags that narrow a prefix.
func DefineKeys(f *command.Flags, keys *history.Keys) {
	DefineNamespace(f, keys)
	f.Own("--exact", "only the key PREFIX itself", &keys.Exact)
	f.Own("--exclude PREFIX", "leave out the keys under this prefix. May be repeated", func(prefix string) error {
		if prefix == "" {
			return errors.New("it must not be empty")
		}
		keys.Except = append(keys.Except, prefix)
		return nil
	})
}

// CompleteKeys takes the prefix from the arguments, and checks the flags of DefineKeys.
func CompleteKeys(keys *history.Keys, args []string) error {
	switch {
	case keys.Namespace != "" && keys.Exact:
		return command.UsageError("--namespace and --exact cannot be used together")
	case len(args) > 1:
		return command.UsageError("exactly one PREFIX is needed, as the argument or as the value of --prefix, but there are %q", args)
	case len(args) == 1:
		keys.Prefix = args[0]
	case keys.Namespace == "":
		return command.UsageError("exactly one PREFIX is needed; --prefix= selects all keys")
	}
	if keys.Exact && keys.Prefix == "" {
		return command.UsageError("--exact needs a key as PREFIX")
	}
	return nil
}

// ParseLimitSize is like human.ParseSize, but a leading zero does not make a number octal.
func ParseLimitSize(text string) (int64, error) {
	if n, err := strconv.ParseInt(text, 10, 64); err == nil {
		return n, nil
	}
	return human.ParseSize(text)
}
