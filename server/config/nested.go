package config

import (
	"encoding/json"
	"fmt"
	"reflect"
	"slices"
	"strings"
)

const (
	clientSection = "client-transport-security"
	peerSection   = "peer-transport-security"
)

// A nestedOption is an option that etcd's configuration file keeps in a section. People write it under its flag's name too.
type nestedOption struct {
	into any // a pointer to the field of Options
	// paths are the places where a file may have the option, such as "section.key". The first is etcd's.
	paths []string
}

func (o *Options) nested() (all []nestedOption) {
	add := func(into any, section, key string, names ...string) {
		paths := []string{section + "." + key}
		for _, name := range names {
			paths = append(paths, name)
			if name != key {
				paths = append(paths, section+"."+name)
			}
		}
		all = append(all, nestedOption{into, paths})
	}
	for _, side := range []struct {
		t                     *TLS
		section, name, prefix string
	}{{&o.ClientTLS, clientSection, "client-", ""}, {&o.PeerTLS, peerSection, "peer-", "peer-"}} {
		t, section, prefix := side.t, side.section, side.prefix
		add(&t.CertFile, section, "cert-file", prefix+"cert-file")
		add(&t.KeyFile, section, "key-file", prefix+"key-file")
		add(&t.ClientCertFile, section, "client-cert-file", prefix+"client-cert-file")
		add(&t.ClientKeyFile, section, "client-key-file", prefix+"client-key-file")
		add(&t.ClientCertAuth, section, "client-cert-auth", prefix+"client-cert-auth")
		add(&t.AutoTLS, section, "auto-tls", prefix+"auto-tls")
		add(&t.CRLFile, section, "crl-file", side.name+"crl-file")
		add(&t.AllowedHostnames, section, "allowed-hostname", side.name+"cert-allowed-hostname")
		add(&t.TrustedCAFile, section, "trusted-ca-file", prefix+"trusted-ca-file", prefix+"ca-file") // ca-file is from etcd 3.3
	}
	ca := &all[len(all)-1]
	ca.paths = append(ca.paths, peerSection+".ca-file")
	add(&o.PeerTLS.AllowedCNs, peerSection, "allowed-cn", "peer-cert-allowed-cn")
	add(&o.PeerTLS.SkipClientSANVerify, peerSection, "skip-client-san-verification", "peer-skip-client-san-verification")
	add(&o.SocketOptions.ReusePort, "socket-options", "reuse-port", "socket-reuse-port")
	add(&o.SocketOptions.ReuseAddress, "socket-options", "reuse-address", "socket-reuse-address")

	const client, secure, auth = "discovery-config.client", "discovery-config.client.secure", "discovery-config.client.auth"
	d := &o.Discovery
	add(&d.Token, "discovery-config", "token", "discovery-token")
	add(&d.Endpoints, client, "endpoints", "discovery-endpoints")
	add(&d.DialTimeout, client, "dial-timeout", "discovery-dial-timeout")
	add(&d.RequestTimeout, client, "request-timeout", "discovery-request-timeout")
	add(&d.KeepAliveTime, client, "keepalive-time", "discovery-keepalive-time")
	add(&d.KeepAliveTimeout, client, "keepalive-timeout", "discovery-keepalive-timeout")
	add(&d.InsecureTransport, secure, "insecure-transport", "discovery-insecure-transport")
	add(&d.InsecureSkipVerify, secure, "insecure-skip-tls-verify", "discovery-insecure-skip-tls-verify")
	add(&d.CertFile, secure, "cert", "discovery-cert")
	add(&d.KeyFile, secure, "key", "discovery-key")
	add(&d.TrustedCAFile, secure, "cacert", "discovery-cacert")
	add(&d.Username, auth, "username", "discovery-user")
	add(&d.Password, auth, "password", discoveryPassword)
	return all
}

// isNested reports whether path is a place of a nestedOption.
func isNested(path string) bool {
	return slices.ContainsFunc(new(Options).nested(), func(n nestedOption) bool { return slices.Contains(n.paths, strings.ToLower(path)) })
}

// readNested reads each nestedOption from all of its places. Two places that disagree are an error: either choice would ignore a setting.
func (doc document) readNested(o *Options) error {
	for _, n := range o.nested() {
		field, first := reflect.ValueOf(n.into).Elem(), ""
		for _, path := range n.paths {
			raw := doc.at(path)
			if slices.Contains([]string{"", "null", `""`, "[]"}, string(raw)) {
				continue
			}
			value := reflect.New(field.Type())
			var text string
			if list, ok := value.Interface().(*[]string); ok && json.Unmarshal(raw, &text) == nil {
				*list = strings.Split(text, ",") // as in the flag
			} else if err := readValue(path, raw, value.Interface()); err != nil {
				return err
			}
			if first != "" && !reflect.DeepEqual(field.Interface(), value.Elem().Interface()) {
				return fmt.Errorf("%s and %s are the same option, but have different values: remove one", first, path)
			}
			field.Set(value.Elem())
			first = path
		}
	}
	return nil
}

// option returns the value for the named flag from the top level or from etcd's section, or nil.
func (doc document) option(name string) json.RawMessage {
	for _, n := range new(Options).nested() {
		if slices.Contains(n.paths, name) && doc[name] == nil {
			return doc.at(n.paths[0])
		}
	}
	return doc[name]
}

// at returns the value at a path such as "section.key", or nil. Case does not matter.
func (doc document) at(path string) json.RawMessage {
	first, rest, deeper := strings.Cut(path, ".")
	value, ok := doc[first]
	for key := range doc {
		if !ok && strings.EqualFold(key, first) {
			value = doc[key]
		}
	}
	if !deeper {
		return value
	}
	var section document
	if json.Unmarshal(value, &section) != nil {
		return nil
	}
	return section.at(rest)
}
