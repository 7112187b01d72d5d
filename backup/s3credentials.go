package backup

import (
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"strings"

	"github.com/minio/minio-go/v7/pkg/credentials"
)

// The names of two sources.
const containerRole, machineRole = "the role of the container", "the role of the machine"

// getter fetches credentials.
type getter func(*credentials.CredContext) (credentials.Value, error)

// source is a place that has credentials.
type source struct {
	name string
	get  getter
	// file is set for a file, which may be missing or empty while it is replaced.
	file bool
}

func (s source) read(cc *credentials.CredContext) (credentials.Value, error) {
	v, err := s.get(cc)
	if err == nil && (v.AccessKeyID == "" || v.SecretAccessKey == "") {
		err = errNoKeys
	}
	if err != nil {
		return v, &sourceError{s.name, err}
	}
	return v, nil
}

// sourceError says which source of credentials has failed. It hides its cause from errors.Is: a missing file is no missing object.
type sourceError struct {
	name string
	err  error
}

func (e *sourceError) Error() string { return fmt.Sprintf("backup: %s: %v", e.name, e.err) }

// findSource returns the first of the sources that S3Options.CredentialsFile lists. It sends no request.
func (s *S3) findSource() (source, error) {
	env := s.o.Getenv
	if s.o.CredentialsFile != "" {
		return s.profileSource(s.profileIn(s.o.CredentialsFile))
	}
	if keys, ok := s.variableSource(); ok {
		return keys, nil
	}
	home := env("HOME")
	if env("AWS_WEB_IDENTITY_TOKEN_FILE") != "" { // it comes before the usual files
		home = ""
	}
	p := s.profileIn(sharedFiles(env, home)...)
	var passed error
	if len(p.files) > 0 {
		found, err := s.profileSource(p)
		if err == nil {
			return found, nil
		}
		passed = err
	}
	_, unassumed := s.roleOf(p)
	if unassumed != nil && env("AWS_WEB_IDENTITY_TOKEN_FILE") == "" {
		return source{}, passed // the role of a container or a machine must not stand in for another
	}
	role, ok := s.roleSource()
	if !ok {
		return source{}, errors.Join(ErrNoCredentials, passed)
	}
	get := role.get
	role.get = func(cc *credentials.CredContext) (credentials.Value, error) {
		v, err := get(cc)
		if err != nil {
			err = errors.Join(err, passed)
		}
		return v, err
	}
	if unassumed != nil || env("AWS_PROFILE") != "" {
		return role.despite(passed), nil
	}
	return role, nil
}

// variableSource returns the keys in the environment.
func (s *S3) variableSource() (source, bool) {
	env := s.o.Getenv
	id, secret := env("AWS_ACCESS_KEY_ID"), env("AWS_SECRET_ACCESS_KEY")
	return source{name: "AWS_ACCESS_KEY_ID", get: credentials.NewStaticV4(id, secret, env("AWS_SESSION_TOKEN")).GetWithContext}, id != "" && secret != ""
}

// despite returns a source that warns at each use that it stands in for a profile. A nil reason changes nothing.
func (s source) despite(reason error) source {
	get := s.get
	s.get = func(cc *credentials.CredContext) (credentials.Value, error) {
		v, err := get(cc)
		if err == nil && reason != nil {
			warn(cc.Context, fmt.Errorf("%s is used instead of what the profile asks for: %w", s.name, reason))
		}
		return v, err
	}
	return s
}

// sharedFiles returns the files of AWS's tools: those that variables name, or else the usual ones in home, which may be "".
func sharedFiles(env func(string) string, home string) (files []string) {
	for _, f := range [][2]string{{"AWS_SHARED_CREDENTIALS_FILE", "credentials"}, {"AWS_CONFIG_FILE", "config"}} {
		usual := filepath.Join(home, ".aws", f[1])
		if named := env(f[0]); named != "" {
			files = append(files, named)
		} else if _, err := os.Stat(usual); err == nil && home != "" {
			files = append(files, usual)
		}
	}
	return files
}

// roleSource returns the role of a pod, a container or a machine. minio reads their other variables itself.
func (s *S3) roleSource() (source, bool) {
	env := s.o.Getenv
	var name, endpoint string
	switch {
	case env("AWS_WEB_IDENTITY_TOKEN_FILE") != "":
		name, endpoint = "the role of AWS_WEB_IDENTITY_TOKEN_FILE", s.configuredSTS()
	case env("AWS_CONTAINER_CREDENTIALS_RELATIVE_URI") != "" || env("AWS_CONTAINER_CREDENTIALS_FULL_URI") != "":
		name = containerRole
	case isAmazon(s.endpoint) && !strings.EqualFold(env("AWS_EC2_METADATA_DISABLED"), "true"):
		name, endpoint = machineRole, strings.TrimRight(env("AWS_EC2_METADATA_SERVICE_ENDPOINT"), "/")
	default:
		return source{}, false
	}
	return source{name: name, get: credentials.NewIAM(endpoint).GetWithContext}, true
}
