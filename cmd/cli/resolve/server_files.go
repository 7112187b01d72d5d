package resolve

import (
	"errors"
	"fmt"
	"net/url"
	"os"
	"path/filepath"
	"regexp"
	"strings"
	"syscall"
)

// This file turns the settings in an info file into values that the caller can use.
//
// The caller is often root, and must not lend its permissions to the server. So each file is opened as the server would open it. And a
// setting must not make the caller run a program, or read further files on its own. A server with the caller's user and mounts is
// exempt, because it could do all that itself.

// readFile opens a file with the permissions of a process, and calls read with a name for the open file. An error has the real name.
func readFile[T any](p *process, path string, read func(string) (T, error)) (none T, _ error) {
	f, err := p.open(path, os.O_RDONLY|syscall.O_NONBLOCK)
	if err != nil {
		return none, err
	}
	defer f.Close()
	if _, err := statPlain(f); err != nil {
		return none, err
	}
	content, err := read(nameOfOpen(f))
	if err != nil {
		return none, errors.New(strings.ReplaceAll(err.Error(), nameOfOpen(f), path))
	}
	return content, nil
}

// likeCaller reports whether the server has the caller's user and mounts. Its paths then mean the same files to both.
func (s *Server) likeCaller() bool {
	root, err := os.Stat(filepath.Join(s.process.dir, "root"))
	return err == nil && leadsTo("/", root) && s.process.uid == os.Geteuid() && s.process.shares("mnt")
}

func leadsTo(path string, file os.FileInfo) bool {
	info, err := os.Stat(path)
	return err == nil && os.SameFile(info, file)
}

// dir returns the caller's path to a directory that the server may read. It checks once that the path leads to that very directory.
// The caller then uses the path with its own permissions, as if the operator had typed it.
func (s *Server) dir(path string) (string, error) {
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

// writableDir is like dir, for a directory that the server may also write.
func (s *Server) writableDir(path string) (string, error) {
	way, err := s.dir(path)
	if err != nil {
		return "", err
	}
	if err := s.process.asUser(func() error { return checkWritable(way) }); err != nil {
		return "", fmt.Errorf("the server cannot write to %s: %w", path, err)
	}
	return way, nil
}

// getenv returns a variable with which the server was started, or "".
func (s *Server) getenv(name string) string {
	environ, _ := os.ReadFile(filepath.Join(s.process.dir, "environ")) // the caller then lacks a credential, and says so
	for entry := range strings.SplitSeq(string(environ), "\x00") {
		if value, ok := strings.CutPrefix(entry, name+"="); ok {
			return value
		}
	}
	return ""
}

// file returns a path at which the caller finds the content of a server's file, or "" for "". The path may lead to a copy in memory,
// which lives as long as s. Pass messages that may quote it through realNames.
func (s *Server) file(path string) (string, error) {
	if path == "" || s.likeCaller() {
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

// realNames replaces the paths that file has returned with the names of the server's files.
func (s *Server) realNames(text string) string {
	return descriptorPath.ReplaceAllStringFunc(text, func(path string) string {
		if file, ok := s.process.copies.Load(path); ok {
			return file.(*os.File).Name()
		}
		return path
	})
}

// indirectCredentials matches the settings of an AWS profile that run a program, or take credentials from outside the file.
var indirectCredentials = regexp.MustCompile(`credential_process|credential_source|web_identity_token_file|sso_role_name|login_session`)

// bucketCredentials is like file, for the server's --backup-s3-credentials-file. It refuses a profile that would run a program as the
// caller, or take the caller's own credentials.
func (s *Server) bucketCredentials() (string, error) {
	name := s.Settings.Backup.CredentialsFile
	path, err := s.file(name)
	if err != nil || path == "" || s.likeCaller() {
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

// databaseURL returns the server's --datastore. It replaces each file in the URL with a copy. It refuses a URL with which the caller's
// own files or user would log in to a database that the server has chosen.
func (s *Server) databaseURL() (string, error) {
	u, err := url.Parse(s.Settings.Database.URL)
	if err != nil || u.Scheme != "postgres" && u.Scheme != "postgresql" || u.Opaque != "" {
		return "", errors.New("the server does not show its --datastore, which may hold a password")
	}
	if s.likeCaller() {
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
			if value, err = s.file(value); err != nil {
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
