package main

import (
	"encoding/json"
	"fmt"
	"os"
	"reflect"
	"regexp"
	"strings"
	"testing"
	"time"

	"github.com/hashicorp/consul/api"
	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	"gopkg.in/yaml.v3"
)

// The fields that need no example: those of Consul Enterprise, those that servers set, and those inside refused blocks.
var exempt = regexp.MustCompile(`\.(Namespace|Partition|SamenessGroup|CreateIndex|ModifyIndex|Status|Legacy.*|ParsedFromCheck)$` +
	`|^(ExtProc|GlobalRateLimitConfig)|ExtAuthz.*\.`)

func connect(t *testing.T) *api.Client {
	client, err := api.NewClient(api.DefaultConfig())
	require.NoError(t, err)
	return client
}

func decode(t *testing.T, fields map[string]any) api.ConfigEntry {
	fields["Meta"] = map[string]any{"team": "a"}
	entry, err := api.DecodeConfigEntry(fields)
	require.NoError(t, err)
	return entry
}

// written returns an entry's JSON without the fields that servers set.
func written(t *testing.T, entry api.ConfigEntry) string {
	for _, name := range []string{"CreateIndex", "ModifyIndex", "Status"} {
		if field := reflect.ValueOf(entry).Elem().FieldByName(name); field.IsValid() {
			field.SetZero()
		}
	}
	text, err := json.MarshalIndent(entry, "", " ")
	require.NoError(t, err)
	return string(text)
}

// noteFields records for each Type.Field inside the value whether it has ever been set.
func noteFields(value reflect.Value, isSet map[string]bool) {
	switch value = reflect.Indirect(value); value.Kind() {
	case reflect.Slice, reflect.Map:
		for _, item := range value.Seq2() {
			noteFields(item, isSet)
		}
	case reflect.Struct:
		for field, item := range value.Fields() {
			if name := value.Type().Name() + "." + field.Name; !exempt.MatchString(name) {
				isSet[name] = isSet[name] || !item.IsZero()
				noteFields(item, isSet)
			}
		}
	}
}

func TestEachFieldOfAnEntryIsReturnedOrRefused(t *testing.T) {
	var examples struct {
		Stored  []map[string]any
		Refused map[string]map[string]any
	}
	text, err := os.ReadFile("entries.yaml")
	require.NoError(t, err)
	require.NoError(t, yaml.Unmarshal([]byte(os.ExpandEnv(string(text))), &examples))
	entries := connect(t).ConfigEntries()
	isSet := map[string]bool{}
	for _, fields := range examples.Stored {
		entry := decode(t, fields)
		noteFields(reflect.ValueOf(entry), isSet)
		t.Run(entry.GetKind()+"/"+entry.GetName(), func(t *testing.T) {
			_, _, err := entries.Set(entry, nil)
			require.NoError(t, err)
			read, _, err := entries.Get(entry.GetKind(), entry.GetName(), nil)
			require.NoError(t, err)
			listed, _, err := entries.List(entry.GetKind(), nil)
			require.NoError(t, err)
			if !strings.Contains(fmt.Sprint(fields), "InlineBytes") { // the client's List does not decode base64
				assert.Contains(t, listed, read)
			}
			_, _, err = entries.Set(read, nil)
			assert.NoError(t, err)
			assert.Equal(t, written(t, entry), written(t, read))
		})
	}
	for field, fields := range examples.Refused {
		entry := decode(t, fields)
		noteFields(reflect.ValueOf(entry), isSet)
		_, _, err := entries.Set(entry, nil)
		assert.ErrorContains(t, err, field)
	}
	for name, found := range isSet {
		assert.True(t, found, "entries.yaml does not set %s", name)
	}
	_, _, err = connect(t).DiscoveryChain().Get("shop", nil, nil)
	assert.NoError(t, err)
}

func TestIngressDefaultsHaveAllLimits(t *testing.T) {
	entries := connect(t).ConfigEntries()
	_, _, err := entries.Set(&api.IngressGatewayConfigEntry{Kind: api.IngressGateway, Name: "bare", Defaults: &api.IngressServiceConfig{}}, nil)
	require.NoError(t, err)
	read, _, err := entries.Get(api.IngressGateway, "bare", nil)
	require.NoError(t, err)
	zero := new(uint32)
	expected := &api.IngressServiceConfig{MaxConnections: zero, MaxPendingRequests: zero, MaxConcurrentRequests: zero}
	assert.Equal(t, expected, read.(*api.IngressGatewayConfigEntry).Defaults)
}

func TestListedAuthMethodHasItsTokenSettings(t *testing.T) {
	acl := connect(t).ACL()
	config := map[string]any{"JWTValidationPubKeys": []string{os.Getenv("PUBLIC_KEY")}}
	method := &api.ACLAuthMethod{Name: "ci", Type: "jwt", MaxTokenTTL: time.Hour, TokenLocality: "global", Config: config}
	_, _, err := acl.AuthMethodCreate(method, nil)
	require.NoError(t, err)
	listed, _, err := acl.AuthMethodList(nil)
	require.NoError(t, err)
	assert.Equal(t, time.Hour, listed[0].MaxTokenTTL)
	assert.Equal(t, "global", listed[0].TokenLocality)
}
