package backup

import (
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"maps"
	"os"
	"os/exec"
	"slices"
	"strings"

	"github.com/minio/minio-go/v7/pkg/credentials"
	"gopkg.in/ini.v1"
)

// This file reads a profile in the files of AWS's tools.

var (
	errNoKeys    = errors.New("it has no aws_access_key_id and aws_secret_access_key")
	errNoProfile = errors.New("it lacks the profile")
)

// profile is a section of one or more files. The settings of an earlier file win.
type profile struct {
	files []string
	name  string
}

func (s *S3) profileIn(files ...string) profile {
	return profile{files, profileName(s.o.Getenv)}
}

func profileName(getenv func(string) string) string { return cmp.Or(getenv("AWS_PROFILE"), "default") }

func (p profile) String() string {
	return fmt.Sprintf("the credentials file %s, profile %s", strings.Join(p.files, " and "), p.name)
}

// blame adds the profile's name to an error, which may be nil.
func (p profile) blame(err error) error {
	if err == nil {
		return nil
	}
	return &sourceError{p.String(), err}
}

// profileSource returns the role of a profile, or else its own credentials. The files may change from one to the other at any time.
//
// AWS's tools would use the keys beside a role only to assume that role. If that cannot be done, only the keys of a file that the
// user has named stand in, with a warning.
func (s *S3) profileSource(p profile) (source, error) {
	choose := func() (getter, error) {
		role, unassumed := s.roleOf(p)
		if role != nil {
			return role, nil
		}
		if unassumed == nil {
			_, err := p.settings()
			return p.credentials, err
		}
		named := s.profileIn(cmp.Or(s.o.CredentialsFile, s.o.Getenv("AWS_SHARED_CREDENTIALS_FILE")))
		if _, err := named.settings(); err != nil {
			return nil, unassumed
		}
		return source{name: named.String(), get: named.credentials}.despite(unassumed).get, nil
	}
	_, err := choose()
	return source{name: p.String(), file: true, get: func(cc *credentials.CredContext) (credentials.Value, error) {
		get, err := choose()
		if err != nil {
			return credentials.Value{}, err
		}
		return get(cc)
	}}, p.blame(err)
}

func (s settings) hasKeys() bool {
	return s["aws_access_key_id"] != "" && s["aws_secret_access_key"] != ""
}

// settingsIn returns the profile's settings in one file. It also returns an error unless they have credentials of their own.
func (p profile) settingsIn(file string) (settings, error) {
	data, err := os.ReadFile(file)
	if err != nil {
		return nil, err
	}
	all, err := parseProfiles(string(data))
	set := all[p.name]
	switch {
	case set == nil:
		return nil, cmp.Or(err, errNoProfile)
	case set.hasKeys():
	case set["aws_access_key_id"] != "", set["credential_process"] == "" && set["sso_role_name"] == "":
		return set, errNoKeys
	}
	return set, nil
}

// settings returns the settings of all files. It also returns an error unless one file has credentials.
func (p profile) settings() (settings, error) {
	merged := settings{}
	var errs []error
	for _, file := range slices.Backward(p.files) {
		set, err := p.settingsIn(file)
		maps.Copy(merged, set)
		errs = append(errs, err)
	}
	if slices.Contains(errs, nil) {
		return merged, nil
	}
	slices.Reverse(errs)
	return merged, errors.Join(slices.Compact(errs)...)
}

// credentials returns those of the first file that has any. It ignores a role.
func (p profile) credentials(cc *credentials.CredContext) (credentials.Value, error) {
	for _, file := range p.files {
		switch set, err := p.settingsIn(file); {
		case err != nil:
		case set.hasKeys():
			token := cmp.Or(set["aws_session_token"], set["aws_security_token"])
			return credentials.NewStaticV4(set["aws_access_key_id"], set["aws_secret_access_key"], token).GetWithContext(cc)
		case set["sso_role_name"] == "":
			return runCredentialProcess(cc.Context, set["credential_process"])
		default:
			v, err := credentials.NewFileAWSCredentials(file, p.name).GetWithContext(cc)
			if ini.IsErrDelimiterNotFound(err) {
				err = errFormat
			}
			return v, err
		}
	}
	return credentials.Value{}, errNoKeys
}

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
