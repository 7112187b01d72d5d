package backup

import (
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"os"
	"os/exec"
	"regexp"
	"strings"

	"github.com/minio/minio-go/v7/pkg/credentials"
	"gopkg.in/ini.v1"
)

// This file reads a profile in the files of AWS's tools.

var (
	errNoKeys    = errors.New("it has no aws_access_key_id and aws_secret_access_key")
	errNoProfile = errors.New("it lacks the profile")
	errRole      = errors.New("role_arn is not supported: use a profile whose credential_process runs aws configure export-credentials")
	// errFormat replaces the errors of the parser, which may quote a secret.
	errFormat = errors.New("it does not have the format of AWS's tools, in UTF-8")
)

// profile is a section of a file.
type profile struct{ file, name string }

func (s *S3) profileIn(file string) profile {
	return profile{file, cmp.Or(s.o.Getenv("AWS_PROFILE"), "default")}
}

func (p profile) String() string {
	return fmt.Sprintf("the credentials file %s, profile %s", p.file, p.name)
}

// fileSource returns a profile of a file, if that leads to credentials.
func (s *S3) fileSource(file string) (source, error) {
	p := s.profileIn(file)
	if _, err := p.settings(); err != nil {
		return source{}, &sourceError{p.String(), err}
	}
	return source{name: p.String(), file: true, get: p.credentials}, nil
}

// refuseRole returns an error if the profile names a role in one of the files. AWS's tools would use its keys only to assume that role.
func (s *S3) refuseRole(files ...string) error {
	for _, file := range files {
		p := s.profileIn(file)
		if settings, _ := p.settings(); settings["role_arn"] != "" {
			return &sourceError{p.String(), errRole}
		}
	}
	return nil
}

// settings returns the keys of the profile. It also returns an error unless they lead to credentials.
func (p profile) settings() (map[string]string, error) {
	data, err := os.ReadFile(p.file)
	if err != nil {
		return nil, err
	}
	parsed, err := ini.LoadSources(ini.LoadOptions{PreserveSurroundedQuote: true}, data)
	if err != nil {
		return nil, errFormat
	}
	section, err := parsed.GetSection(p.name)
	if err != nil {
		section, err = parsed.GetSection("profile " + p.name)
	}
	if err != nil {
		return nil, errNoProfile
	}
	has := func(key string) bool { return section.Key(key).String() != "" }
	switch {
	case has("aws_access_key_id") && has("aws_secret_access_key"), has("credential_process"), has("sso_role_name"):
	case has("role_arn"):
		err = errRole
	default:
		err = errNoKeys
	}
	return section.KeysHash(), err
}

func (p profile) credentials(cc *credentials.CredContext) (credentials.Value, error) {
	settings, err := p.settings()
	if err != nil {
		return credentials.Value{}, err
	}
	if command := settings["credential_process"]; command != "" && settings["aws_access_key_id"] == "" && settings["sso_role_name"] == "" {
		return runCredentialProcess(cc.Context, command)
	}
	v, err := credentials.NewFileAWSCredentials(p.file, p.name).GetWithContext(cc)
	if ini.IsErrDelimiterNotFound(err) {
		err = errFormat
	}
	return v, err
}

var (
	quoted = regexp.MustCompile(`"([^"]*)"|'([^']*)'`)
	word   = regexp.MustCompile(`(` + quoted.String() + `|\S)+`)
)

// runCredentialProcess runs a command without a shell. minio would refuse one that has no arguments, and knows no quotes.
func runCredentialProcess(ctx context.Context, command string) (v credentials.Value, err error) {
	args := word.FindAllString(command, -1)
	for i, arg := range args {
		args[i] = quoted.ReplaceAllString(arg, "$1$2")
	}
	if len(args) == 1 {
		if _, err := exec.LookPath(args[0]); err != nil {
			args = strings.Fields(args[0]) // the quotes may be around the whole command
		}
	}
	if len(args) == 0 {
		return v, errNoKeys
	}
	out, err := exec.CommandContext(ctx, args[0], args[1:]...).Output()
	if err != nil {
		return v, fmt.Errorf("credential_process: %w", cmp.Or(ctx.Err(), err))
	}
	if json.Unmarshal(out, &v) != nil { // the error may quote a secret
		return v, errors.New("credential_process: its output is not the JSON of AWS's tools")
	}
	v.SignerType = credentials.SignatureV4
	return v, nil
}
