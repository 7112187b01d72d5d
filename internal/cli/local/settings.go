package local

import (
	"errors"
	"fmt"
	"net/url"
	"os"
	"path/filepath"
	"regexp"
	"strings"
	"syscall"

	"filippo.io/age"

	"github.com/keelson-io/keelson/internal/backup/agekeys"
)

// This file turns the settings of a nameplate into values that the caller can use, under rules 3, 5 and 6.

// LikeCaller reports whether the server has the caller's user and mounts. Its paths then mean the same files to both.
func (s *Server) LikeCaller() bool {
	root, err := os.Stat(filepath.Join(s.process.dir, "root"))
	return err == nil && leadsTo("/", root) && s.process.uid == os.Geteuid() && s.process.shares("mnt")
}

func leadsTo(path string, file os.FileInfo) bool {
	info, err := os.Stat(path)
	return err == nil && os.SameFile(info, file)
}

// UID returns the ID of the server's user.
func (s *Server) UID() int { return s.process.uid }

// AsUser calls do with the file permissions of the server's user. Goroutines that do starts keep the caller's permissions.
func (s *Server) AsUser(do func() error) error { return s.process.asUser(do) }

// Dir returns the caller's path to a directory that the server may read. It implements rule 5.
func (s *Server) Dir(path string) (string, error) {
	dir, err := s.process.open(path, os.O_RDONLY|syscall.O_DIRECTORY)
	if err != nil {
		return "", err
	}
	defer dir.Close()
	info, err := dir.Stat()
	if err != nil {
		return "", err
	}
	for _, way := range []string{filepath.Clean(path), filepath.Join(s.process.dir, "root", path)} {
		if filepath.IsAbs(way) && leadsTo(way, info) {
			return way, nil
		}
	}
	return "", fmt.Errorf("%s has a link that works only in the server's container", path)
}

// WritableDir is like Dir, for a directory that the server may also write.
func (s *Server) WritableDir(path string) (string, error) {
	way, err := s.Dir(path)
	if err != nil {
		return "", err
	}
	if err := s.AsUser(func() error { return checkWritable(way) }); err != nil {
		return "", fmt.Errorf("the server cannot write to %s: %w", path, err)
	}
	return way, nil
}

// Identities reads the server's --backup-identity-file.
func (s *Server) Identities() ([]age.Identity, error) {
	return readFile(s.process, s.Settings.Backup.IdentityFile, agekeys.Identities)
}

// Getenv returns a variable with which the server was started, or "".
func (s *Server) Getenv(name string) string {
	environ, _ := os.ReadFile(filepath.Join(s.process.dir, "environ")) // the caller then lacks a credential, and says so
	for entry := range strings.SplitSeq(string(environ), "\x00") {
		if value, ok := strings.CutPrefix(entry, name+"="); ok {
			return value
		}
	}
	return ""
}

// File returns a path at which the caller finds the content of a server's file, or "" for "". The path may lead to a copy in memory,
// which lives as long as s. Pass messages that may quote it through RealNames.
func (s *Server) File(path string) (string, error) {
	if path == "" || s.LikeCaller() {
		return path, nil
	}
	data, err := readFile(s.process, path, os.ReadFile)
	if err != nil {
		return "", err
	}
	file, err := memoryFile(path, data)
	if err != nil {
		return "", err
	}
	s.process.copies.Store(nameOfOpen(file), file)
	return nameOfOpen(file), nil
}

var descriptorPath = regexp.MustCompile(`/proc/self/fd/\d+`)

// RealNames replaces the paths that File has returned with the names of the server's files.
func (s *Server) RealNames(text string) string {
	return descriptorPath.ReplaceAllStringFunc(text, func(path string) string {
		if file, ok := s.process.copies.Load(path); ok {
			return file.(*os.File).Name()
		}
		return path
	})
}

// indirectCredentials matches the settings of an AWS profile that run a program, or take credentials from outside the file.
var indirectCredentials = regexp.MustCompile(`credential_process|credential_source|web_identity_token_file|sso_role_name|login_session`)

// BucketCredentials is File for the server's --backup-s3-credentials-file, under rule 6.
func (s *Server) BucketCredentials() (string, error) {
	name := s.Settings.Backup.CredentialsFile
	path, err := s.File(name)
	if err != nil || path == "" || s.LikeCaller() {
		return path, err
	}
	data, err := os.ReadFile(path)
	if err != nil {
		return "", err
	}
	if setting := indirectCredentials.FindString(strings.ToLower(string(data))); setting != "" {
		return "", fmt.Errorf("%s has %s, which the command follows only as the server's user and with its mounts", name, setting)
	}
	return path, nil
}

// DatabaseURL returns the server's --datastore, under rule 6.
func (s *Server) DatabaseURL() (string, error) {
	u, err := url.Parse(s.Settings.Database.URL)
	if err != nil || u.Scheme != "postgres" && u.Scheme != "postgresql" || u.Opaque != "" {
		return "", errors.New("the server does not show its --datastore, which may hold a password")
	}
	if s.LikeCaller() {
		return u.String(), nil
	}
	given := u.Query()
	// The defaults of these three are files in the caller's home.
	query := url.Values{"passfile": {os.DevNull}, "sslcert": {""}, "sslkey": {""}}
	for name := range given {
		value := given.Get(name)
		switch name {
		case "passfile", "sslcert", "sslkey", "sslrootcert":
			if name == "sslrootcert" && value == "system" {
				break
			}
			if value, err = s.File(value); err != nil {
				return "", err
			}
		case "host", "port", "user", "dbname", "sslmode", "target_session_attrs", "search_path":
		default:
			return "", fmt.Errorf("the server's --datastore has the unknown parameter %q", name)
		}
		if value != "" {
			query.Set(name, value)
		}
	}
	hosts := u.Hostname() + query.Get("host")
	if s.process.uid != os.Geteuid() && (hosts == "" || strings.Contains(hosts, "/")) {
		return "", fmt.Errorf("the server logs in through a unix socket, so only the user %s can use its login", s.process.userName())
	}
	u.RawQuery = strings.ReplaceAll(query.Encode(), "+", "%20")
	return u.String(), nil
}
