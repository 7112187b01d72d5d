// Package healpb is the generated code of the service keelson.v1.Heal.
package healpb
