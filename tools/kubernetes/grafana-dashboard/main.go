// Checks a Grafana dashboard on standard input against the types of Grafana's Foundation SDK. Unknown fields, missing
// fields, wrong types and unknown panel types are errors.
package main

import (
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"log"
	"os"

	"github.com/grafana/grafana-foundation-sdk/go/barchart"
	"github.com/grafana/grafana-foundation-sdk/go/cog"
	"github.com/grafana/grafana-foundation-sdk/go/dashboard"
	"github.com/grafana/grafana-foundation-sdk/go/prometheus"
	"github.com/grafana/grafana-foundation-sdk/go/stat"
	"github.com/grafana/grafana-foundation-sdk/go/statetimeline"
	"github.com/grafana/grafana-foundation-sdk/go/timeseries"
)

func main() {
	runtime := cog.NewRuntime()
	runtime.RegisterDataqueryVariant(prometheus.VariantConfig())
	runtime.RegisterPanelcfgVariant(barchart.VariantConfig())
	runtime.RegisterPanelcfgVariant(stat.VariantConfig())
	runtime.RegisterPanelcfgVariant(statetimeline.VariantConfig())
	runtime.RegisterPanelcfgVariant(timeseries.VariantConfig())

	text, err := io.ReadAll(os.Stdin)
	if err == nil {
		err = check(text)
	}
	if err != nil {
		log.Fatal(err)
	}
}

func check(text []byte) error {
	// The strict parser returns an empty list of errors on success, and then omits nested values. So parse twice.
	var problems cog.BuildErrors
	if err := new(dashboard.Dashboard).UnmarshalJSONStrict(text); err != nil {
		if !errors.As(err, &problems) || len(problems) > 0 {
			return err
		}
	}
	var parsed dashboard.Dashboard
	if err := json.Unmarshal(text, &parsed); err != nil {
		return err
	}
	for _, item := range parsed.Panels {
		if item.Panel == nil {
			continue
		}
		if _, known := cog.ConfigForPanelcfgVariant(item.Panel.Type); !known {
			return fmt.Errorf("the panel type %q is not registered here", item.Panel.Type)
		}
	}
	return parsed.Validate()
}
