package simbucket

import (
	"bytes"
	"io"
	"net/http"
	"net/url"
	"strconv"
	"strings"
)

// Kind is a kind of request.
type Kind string

// The kinds.
const (
	Put       Kind = "put"
	Get       Kind = "get"  // also HEAD
	List      Kind = "list" // one page
	Delete    Kind = "delete"
	Multipart Kind = "multipart" // each step of an upload in parts, and the listing of such uploads. Only snapshots need it.
	Location  Kind = "location"  // a client without a region asks for it
)

// Kinds lists all kinds.
var Kinds = []Kind{Put, Get, List, Delete, Multipart, Location}

// request is a request that has arrived completely. It may outlive its connection.
type request struct {
	method, bucket, object string
	query                  url.Values
	byteRange              string
	onlyNew                bool // If-None-Match: *
	body                   []byte
}

func readRequest(raw *http.Request) (r *request, err error) {
	r = &request{method: raw.Method, query: raw.URL.Query(), byteRange: raw.Header.Get("Range"), onlyNew: raw.Header.Get("If-None-Match") == "*"}
	r.bucket, r.object, _ = strings.Cut(strings.TrimPrefix(raw.URL.Path, "/"), "/")
	r.body, err = io.ReadAll(raw.Body)
	if err == nil && strings.HasPrefix(raw.Header.Get("X-Amz-Content-Sha256"), "STREAMING-") {
		r.body, err = joinChunks(r.body)
	}
	return r, err
}

// joinChunks decodes the body of an upload over plain HTTP. Each chunk is "SIZE;chunk-signature=…\r\nDATA\r\n". The last is empty.
func joinChunks(body []byte) (data []byte, _ error) {
	newline := []byte("\r\n")
	for {
		line, rest, _ := bytes.Cut(body, newline)
		digits, _, _ := strings.Cut(string(line), ";")
		size, err := strconv.ParseUint(digits, 16, 31)
		if err != nil || size == 0 {
			return data, err
		}
		if int(size) > len(rest) {
			return nil, io.ErrUnexpectedEOF
		}
		data = append(data, rest[:size]...)
		body = bytes.TrimPrefix(rest[size:], newline)
	}
}

func (r *request) kind() Kind {
	switch {
	case r.query.Has("location"):
		return Location
	case r.query.Has("uploads"), r.query.Has("uploadId"):
		return Multipart
	case r.query.Has("list-type"):
		return List
	case r.method == http.MethodPut:
		return Put
	case r.method == http.MethodDelete:
		return Delete
	}
	return Get
}
